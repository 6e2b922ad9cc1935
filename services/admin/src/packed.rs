//! A document as one line that survives being pasted: tokens, and the recovery file.

use std::io::{self, Read, Write};

use base64::Engine;
use base64::prelude::BASE64_URL_SAFE_NO_PAD;
use cluster::error::{ErrorKind, Failure, Result};
use flate2::Compression;
use flate2::read::GzDecoder;
use flate2::write::GzEncoder;
use serde::Serialize;
use serde::de::DeserializeOwned;

/// The longest document, before and after unpacking.
const BYTES_MAX: u64 = 1 << 20;

/// The line. gzip's checksum shows damage.
pub fn pack(prefix: &str, document: &impl Serialize) -> Result<String> {
    let mut packer = GzEncoder::new(Vec::new(), Compression::best());
    packer.write_all(&serde_json::to_vec(document)?)?;
    Ok(format!("{prefix}{}", BASE64_URL_SAFE_NO_PAD.encode(packer.finish()?)))
}

/// Reads a line, however a mail program has wrapped it or an editor has encoded it.
pub fn read(input: impl Read) -> io::Result<String> {
    let mut text = Vec::new();
    input.take(BYTES_MAX).read_to_end(&mut text)?;
    Ok(text.into_iter().filter(u8::is_ascii_graphic).map(char::from).collect())
}

/// The document in what follows the prefix.
pub fn unpack<T: DeserializeOwned>(body: &str) -> Option<T> {
    let packed = BASE64_URL_SAFE_NO_PAD.decode(body).ok()?;
    serde_json::from_reader(GzDecoder::new(&packed[..]).take(BYTES_MAX)).ok()
}

/// The same for a token. The error does not repeat its text.
pub fn unpack_token<T: DeserializeOwned>(body: &str) -> Result<T> {
    unpack(body).ok_or_else(|| {
        Failure::new(ErrorKind::InvalidInput, "the token is damaged or incomplete: copy the whole line again")
    })
}
