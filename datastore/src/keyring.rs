//! The master keys of a cluster, and the encryption of single objects with them.
//!
//! An object is a header (magic, version, the key's id, a random salt) and its content under AES-256-GCM. HKDF-SHA256
//! derives its key from the master key, the salt and the object's name. So no key is used twice, and an object does not
//! open under another name.

use std::fmt;

use ring::aead::{AES_256_GCM, Aad, LessSafeKey, NONCE_LEN, Nonce};
use ring::hkdf::{HKDF_SHA256, Prk, Salt};
use ring::hmac;

const MAGIC: &[u8; 5] = b"GFSE\x01";
const ID_BYTES: usize = 8;
const SALT_BYTES: usize = 32;
const HEADER_BYTES: usize = MAGIC.len() + ID_BYTES + SALT_BYTES;
const KEY_BYTES: usize = 32;
/// The first line of a new key file.
const PREAMBLE: &str = "# GlobalFS master keys. The backup and encrypted files cannot be read without them. Keep a copy \
                        away from the nodes and buckets, and never remove a line.";

/// Names a master key without revealing it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct KeyId(pub u64);

/// The contents of a key file: lines with a number and a key in hexadecimal.
#[derive(Clone, PartialEq, Eq)]
pub struct Keyring {
    /// Ascending by number, and never empty.
    keys: Vec<(u32, [u8; KEY_BYTES])>,
}

/// Why an object was not decrypted.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum OpenError {
    /// Another key has encrypted it.
    #[error("it is encrypted with the key {0}, which the key file does not have")]
    UnknownKey(KeyId),
    /// It was cut, altered or renamed.
    #[error("it is damaged, or was altered")]
    Damaged,
}

impl Keyring {
    /// The text of a key file with one new key.
    #[must_use]
    pub fn generate() -> String {
        format!("{PREAMBLE}\n1 {}\n", hex(&rand::random::<[u8; KEY_BYTES]>()))
    }

    /// Parses a key file, even if its line breaks were lost, as in a password manager's field. The error never quotes
    /// the text, which is secret.
    pub fn parse(text: &str) -> Result<Keyring, String> {
        let lines = text.trim_start_matches('\u{feff}').lines().map(str::trim).zip(1..);
        let mut keys = Vec::new();
        for (line, number) in lines {
            // If the line breaks were lost, keys follow the preamble on its line. Any other comment stays a comment,
            // even if it contains a key: that key may have been switched off on purpose.
            let joined = line.strip_prefix(PREAMBLE).filter(|rest| has_part_of_key(rest));
            let mut rest = joined.unwrap_or(line).trim_start();
            while !rest.is_empty() && !rest.starts_with('#') {
                let problem = || format!("line {number} is not a number and 64 hexadecimal digits");
                let (key, after) = first_key(rest).ok_or_else(problem)?;
                keys.push(key);
                rest = after.trim_start();
            }
            // A comment that begins within a line may have swallowed the keys of later lines when those were joined.
            if !rest.is_empty() && rest != line && has_part_of_key(rest) {
                return Err(format!(
                    "line {number} has a key behind a `#`: give each key a line of its own"
                ));
            }
        }
        keys.sort_unstable();
        if keys.is_empty() {
            Err("it has no key".into())
        } else {
            Ok(Keyring { keys })
        }
    }

    /// The ids of all keys, the newest last.
    pub fn ids(&self) -> impl Iterator<Item = KeyId> {
        self.keys.iter().map(|(_, key)| id_of(key))
    }

    /// The id of the key with the highest number.
    #[must_use]
    pub fn newest(&self) -> KeyId {
        self.ids().last().expect("a keyring is never empty")
    }

    /// The line that adds a new key to this file.
    #[must_use]
    pub fn generate_next(&self) -> String {
        let number = self.keys.last().map_or(1, |(number, _)| number.saturating_add(1));
        format!("{number} {}\n", hex(&rand::random::<[u8; KEY_BYTES]>()))
    }

    /// Derives the key of the subvolume with the number `label`; each `generation` gives another key. The key is
    /// derived instead of stored, so that no failover can lose it. `None` if there is no master key `id`.
    #[must_use]
    pub fn subvolume_key(&self, id: KeyId, label: u32, generation: u64) -> Option<[u8; KEY_BYTES]> {
        let (_, master) = self.keys.iter().find(|(_, key)| id_of(key) == id)?;
        let (info, mut key) = (
            [
                &b"globalfs subvolume"[..],
                &label.to_be_bytes(),
                &generation.to_be_bytes(),
            ],
            [0; KEY_BYTES],
        );
        Prk::new_less_safe(HKDF_SHA256, master)
            .expand(&info, HKDF_SHA256)
            .ok()?
            .fill(&mut key)
            .ok()?;
        Some(key)
    }

    /// Encrypts an object with one of the keys; `None` if there is no such key.
    #[must_use]
    pub fn seal(&self, id: KeyId, name: &str, content: &[u8]) -> Option<Vec<u8>> {
        let salt = rand::random::<[u8; SALT_BYTES]>();
        let mut object = [&MAGIC[..], &id.0.to_be_bytes(), &salt, content].concat();
        let (header, body) = object.split_at_mut(HEADER_BYTES);
        let tag = self
            .derive(id, &salt, name)?
            .seal_in_place_separate_tag(nonce(), Aad::from(header), body)
            .ok()?;
        object.extend_from_slice(tag.as_ref());
        Some(object)
    }

    /// The inverse of [`Keyring::seal`].
    pub fn open(&self, name: &str, object: &[u8]) -> Result<Vec<u8>, OpenError> {
        let (header, body) = object.split_at_checked(HEADER_BYTES).ok_or(OpenError::Damaged)?;
        let (id, salt) = header
            .strip_prefix(MAGIC)
            .and_then(<[u8]>::split_first_chunk)
            .ok_or(OpenError::Damaged)?;
        let id = KeyId(u64::from_be_bytes(*id));
        let key = self.derive(id, salt, name).ok_or(OpenError::UnknownKey(id))?;
        let mut content = body.to_vec();
        let len = key
            .open_in_place(nonce(), Aad::from(header), &mut content)
            .map_err(|_| OpenError::Damaged)?
            .len();
        content.truncate(len);
        Ok(content)
    }

    fn derive(&self, id: KeyId, salt: &[u8], name: &str) -> Option<LessSafeKey> {
        let (_, master) = self.keys.iter().find(|(_, key)| id_of(key) == id)?;
        let (secret, info) = (
            Salt::new(HKDF_SHA256, salt).extract(master),
            [b"globalfs object ", name.as_bytes()],
        );
        Some(LessSafeKey::new(secret.expand(&info, &AES_256_GCM).ok()?.into()))
    }
}

/// A constant nonce is safe, because each derived key encrypts only one message.
fn nonce() -> Nonce {
    Nonce::assume_unique_for_key([0; NONCE_LEN])
}

fn id_of(key: &[u8; KEY_BYTES]) -> KeyId {
    let tag = hmac::sign(&hmac::Key::new(hmac::HMAC_SHA256, key), b"globalfs key id");
    KeyId(u64::from_be_bytes(std::array::from_fn(|at| tag.as_ref()[at])))
}

/// True if the text has a run of hexadecimal digits that is at least half as long as a key.
fn has_part_of_key(text: &str) -> bool {
    text.split(|char: char| !char.is_ascii_hexdigit())
        .any(|digits| digits.len() >= KEY_BYTES)
}

/// The numbered key with which a text begins, and the rest of the text.
fn first_key(text: &str) -> Option<((u32, [u8; KEY_BYTES]), &str)> {
    let (number, rest) = text.split_once(char::is_whitespace)?;
    let (digits, rest) = rest.trim_start().split_at_checked(2 * KEY_BYTES)?;
    let digits = Some(digits).filter(|digits| digits.bytes().all(|digit| digit.is_ascii_hexdigit()))?;
    let bytes = (0..digits.len())
        .step_by(2)
        .map(|at| u8::from_str_radix(digits.get(at..at + 2)?, 16).ok());
    Some((
        (
            number.parse().ok()?,
            bytes.collect::<Option<Vec<u8>>>()?.try_into().ok()?,
        ),
        rest,
    ))
}

fn hex(bytes: &[u8]) -> String {
    bytes.iter().map(|byte| format!("{byte:02x}")).collect()
}

impl fmt::Display for KeyId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:016x}", self.0)
    }
}

impl fmt::Debug for Keyring {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_list().entries(self.ids().map(|id| id.to_string())).finish()
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    #[test]
    fn object_opens_only_unchanged_under_its_name_and_key() {
        let [keys, others] = [(); 2].map(|()| Keyring::parse(&Keyring::generate()).unwrap());
        let id = keys.ids().last().unwrap();
        let object = keys.seal(id, "a", b"a secret name").unwrap();
        assert!(!object.windows(6).any(|part| part == b"secret"));
        assert_ne!(object, keys.seal(id, "a", b"a secret name").unwrap());
        assert_eq!(keys.open("a", &object).unwrap(), b"a secret name");
        assert_eq!(keys.open("b", &object), Err(OpenError::Damaged));
        assert_eq!(
            (others.open("a", &object), others.seal(id, "a", b"")),
            (Err(OpenError::UnknownKey(id)), None)
        );
        for at in 0..object.len() {
            let mut altered = object.clone();
            altered[at] ^= 1;
            assert!(
                keys.open("a", &altered).is_err() && keys.open("a", &object[..at]).is_err(),
                "{at}"
            );
        }
    }

    #[test]
    fn key_file_survives_a_password_field_and_no_key_is_overlooked() {
        let first = Keyring::generate();
        let second = Keyring::parse(&first).unwrap().generate_next();
        let whole = first.clone() + &second;
        let both = Keyring::parse(&whole).unwrap();
        for text in [
            whole.replace('\n', ""),
            whole.replace('\n', " "),
            format!("{}\n{second}", first.replace('\n', "")),
            whole.replace('\n', " # since 2027\n"),
        ] {
            assert_eq!(Keyring::parse(&text), Ok(both.clone()), "{text}");
        }
        assert_eq!(Keyring::parse(&format!("{first}# {second}")), Keyring::parse(&first));
        let (line, key) = (whole.replace('\n', ""), second.trim());
        for text in [
            &line[..line.len() - 1],
            &format!("{line}0"),
            &format!("{key} # and {key}"),
        ] {
            assert!(Keyring::parse(text).is_err(), "{text}");
        }
    }

    #[test]
    fn key_file_survives_editors_and_errors_do_not_show_it() {
        let text = Keyring::generate();
        let edited = format!(
            "\u{feff}{}",
            text.to_uppercase().replace('\n', " \r\n\r\n").replace("1 ", "1\t")
        );
        assert_eq!(Keyring::parse(&edited), Keyring::parse(&text));
        let cut = Keyring::parse(&text[..text.len() - 2]).unwrap_err();
        assert_eq!(cut, "line 2 is not a number and 64 hexadecimal digits");
        assert!(Keyring::parse("# nothing\n").is_err() && Keyring::parse("1 é").is_err());
    }
}
