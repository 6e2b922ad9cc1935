//! Encodes a document as one line of text that survives being pasted. Tokens and the recovery file use this format.
//!
//! The line is a prefix that names the kind of document, followed by the *body*: gzipped JSON in URL-safe base64.

use std::io::{self, Read, Write};

use base64::Engine;
use base64::prelude::BASE64_URL_SAFE_NO_PAD;
use cluster::error::{ErrorKind, Failure, Result};
use flate2::Compression;
use flate2::read::GzDecoder;
use flate2::write::GzEncoder;
use serde::Serialize;
use serde::de::DeserializeOwned;

/// The start of gzip's header in base64, with which every body begins. It distinguishes a document from a mere mention
/// of its prefix.
const START: &str = "H4sI";
/// The largest size of a document, both packed and unpacked.
const BYTES_MAX: u64 = 1 << 20;

/// Encodes a document as one line. gzip's checksum reveals later damage to the line.
pub fn pack(prefix: &str, document: &impl Serialize) -> Result<String> {
    let mut packer = GzEncoder::new(Vec::new(), Compression::best());
    packer.write_all(&serde_json::to_vec(document)?)?;
    Ok(format!("{prefix}{}", BASE64_URL_SAFE_NO_PAD.encode(packer.finish()?)))
}

/// Reads a line and keeps only visible ASCII, which undoes the wrapping of a mail program and the encoding of an
/// editor.
pub fn read(input: impl Read) -> io::Result<String> {
    let mut text = Vec::new();
    input.take(BYTES_MAX).read_to_end(&mut text)?;
    Ok(text.into_iter().filter(u8::is_ascii_graphic).map(char::from).collect())
}

/// Finds the documents in a text that may have quotes and notes around them. Each item is all the text after a
/// document's prefix.
pub fn bodies<'t>(text: &'t str, prefix: &'t str) -> impl Iterator<Item = &'t str> {
    text.match_indices(prefix).filter_map(move |(at, _)| {
        let body = &text[at + prefix.len()..];
        (at == 0 || body.starts_with(START)).then_some(body)
    })
}

/// Decodes the document at the start of `body`. A gzip stream marks its own end, so any text after it is ignored.
pub fn unpack<T: DeserializeOwned>(body: &str) -> Option<T> {
    // A password manager's export escapes the line ends.
    let body = body.replace("\\n", "").replace("\\r", "");
    let mut digits = Vec::from_iter(
        body.bytes()
            .filter(|byte| byte.is_ascii_alphanumeric() || b"-_".contains(byte)),
    );
    // Trailing text can leave any number of digits, so pad with zero bits to a length that always decodes.
    digits.resize(digits.len().next_multiple_of(4), b'A');

    let packed = BASE64_URL_SAFE_NO_PAD.decode(digits).ok()?;
    serde_json::from_reader(GzDecoder::new(&packed[..]).take(BYTES_MAX)).ok()
}

/// Decodes the token with this prefix in a text, if there is one. An error never quotes the text, since a token is
/// secret.
pub fn find_token<T: DeserializeOwned>(text: &str, prefix: &str) -> Result<Option<T>> {
    let invalid = |problem| Failure::new(ErrorKind::InvalidInput, problem);
    let mut bodies = bodies(text, prefix);
    let Some(body) = bodies.next() else { return Ok(None) };
    if bodies.next().is_some() {
        return Err(invalid("the input has several tokens: pass only one"));
    }

    unpack(body)
        .map(Some)
        .ok_or_else(|| invalid("the token is damaged or incomplete: copy the whole line again"))
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    #[test]
    fn token_is_found_amid_notes_unless_it_is_damaged_or_ambiguous() {
        let find = |text: &str| find_token::<String>(&read(text.as_bytes()).unwrap(), "gfx1-");
        for document in ["a", "ab", "abc"] {
            let line = pack("gfx1-", &document).unwrap();
            let (head, tail) = line.split_at(20);
            for text in [
                format!("'{line}'"),
                format!("The gfx1- one:\n> {head}\n> {tail}\nvalid for 1h"),
            ] {
                assert_eq!(find(&text).unwrap().unwrap(), document);
            }
            for text in [format!("{}\nvalid for 1h", &line[..line.len() - 8]), line.repeat(2)] {
                assert_eq!(find(&text).unwrap_err().kind, ErrorKind::InvalidInput);
            }
        }
    }
}
