//! Key files, and the encryption of a repository's files and chunk names.
//!
//! An encrypted file consists of [`MAGIC`], a random salt, and the AES-256-GCM ciphertext with its
//! tag. The file's path is authenticated too, so that one file cannot be substituted for another.

use std::io::Read as _;
use std::path::Path;

use base64::{Engine as _, engine::general_purpose::STANDARD_NO_PAD};
use bytes::Bytes;
use encoding_rs_io::DecodeReaderBytesBuilder;
use ring::aead::{AES_256_GCM, Aad, LessSafeKey, MAX_TAG_LEN, Nonce, UnboundKey};

use crate::error::{BackupError, BackupResult};

const MAGIC: &[u8] = b"quorate3";
const KEY_BYTES: usize = 32;
const SALT_BYTES: usize = 32;
/// Bytes before the ciphertext.
pub(crate) const HEADER_BYTES: usize = MAGIC.len() + SALT_BYTES;
/// Bytes that encryption adds to a file.
pub(crate) const OVERHEAD: usize = HEADER_BYTES + MAX_TAG_LEN;
/// Bytes read from a key file at most, in case it is a device or the wrong file.
const MAX_KEY_FILE_BYTES: u64 = 4096;

/// The secret key of an encrypted repository.
#[derive(Clone)]
pub(crate) struct RepositoryKey([u8; KEY_BYTES]);

impl RepositoryKey {
    /// Reads a key file, which may be a pipe. Errors never quote its contents.
    pub(crate) fn read(path: &Path) -> BackupResult<Self> {
        let error = |why: &str| BackupError::new(format!("key file {} {why}", path.display()));
        let mut contents = Vec::new();
        std::fs::File::open(path)
            .and_then(|file| file.take(MAX_KEY_FILE_BYTES).read_to_end(&mut contents))
            .map_err(|cause| error(&format!("cannot be read: {cause}")))?;
        parse_key(&contents).map(Self).ok_or_else(|| {
            error(
                "must contain 32 random bytes as hexadecimal, base64 or binary, not a passphrase; \
                 `openssl rand -hex 32` generates a new key",
            )
        })
    }

    /// Returns a public identifier, which distinguishes a wrong key from damaged files.
    pub(crate) fn id(&self) -> String {
        self.derive("quorate backup format 3 key id", &[]).to_hex()[..16].to_owned()
    }

    /// Returns the file name of the chunk with this digest.
    pub(crate) fn chunk_name(&self, digest: &str) -> String {
        self.derive("quorate backup format 3 chunk name", digest.as_bytes()).to_string()
    }

    /// Encrypts the file at `path`. `salt` must be random and used only once.
    pub(crate) fn encrypt(&self, path: &str, plain: &[u8], salt: [u8; SALT_BYTES]) -> Bytes {
        let mut file = [MAGIC, &salt, plain, &[0; MAX_TAG_LEN]].concat();
        let (body, end) = file[HEADER_BYTES..].split_at_mut(plain.len());
        let (cipher, nonce) = self.cipher(&salt);
        let tag = cipher.seal_in_place_separate_tag(nonce, Aad::from(path), body);
        end.copy_from_slice(
            tag.expect("a file is smaller than AES-GCM's limit of 64 GiB").as_ref(),
        );
        file.into()
    }

    /// Returns what the file that begins with `header` must be if it holds `plain`. The result
    /// reuses that file's salt, so it may be compared, but never stored or sent.
    pub(crate) fn expected_file(&self, path: &str, plain: &[u8], header: &[u8]) -> Option<Bytes> {
        Some(self.encrypt(path, plain, header.strip_prefix(MAGIC)?.try_into().ok()?))
    }

    /// Decrypts the file at `path`. Returns `None` if authentication fails.
    pub(crate) fn decrypt(&self, path: &str, file: &[u8]) -> Option<Bytes> {
        let (salt, body) = file.strip_prefix(MAGIC)?.split_at_checked(SALT_BYTES)?;
        let ((cipher, nonce), mut body) = (self.cipher(salt), body.to_vec());
        let length = cipher.open_in_place(nonce, Aad::from(path), &mut body).ok()?.len();
        body.truncate(length);
        Some(body.into())
    }

    /// Returns the cipher for one file. Its key is used only once, so the nonce can be constant.
    fn cipher(&self, salt: &[u8]) -> (LessSafeKey, Nonce) {
        let key = self.derive("quorate backup format 3 file key", salt);
        let key = UnboundKey::new(&AES_256_GCM, key.as_bytes()).expect("the key has 32 bytes");
        (LessSafeKey::new(key), Nonce::assume_unique_for_key([0; 12]))
    }

    fn derive(&self, purpose: &str, input: &[u8]) -> blake3::Hash {
        blake3::keyed_hash(&blake3::derive_key(purpose, &self.0), input)
    }
}

/// Parses a key. Text may have whitespace and a byte order mark, and may be UTF-16.
fn parse_key(file: &[u8]) -> Option<[u8; KEY_BYTES]> {
    let mut text = String::new();
    let mut decoder =
        DecodeReaderBytesBuilder::new().utf8_passthru(true).strip_bom(true).build(file);
    // A binary key can begin with a byte order mark by chance, but does not then decode to ASCII.
    let is_text = decoder.read_to_string(&mut text).is_ok()
        && (text.is_ascii() || str::from_utf8(file).is_ok());
    if !is_text {
        let (key, rest) = file.split_first_chunk()?;
        return matches!(rest, b"" | b"\n" | b"\r\n").then_some(*key);
    }
    text.retain(|c| !c.is_whitespace());
    if let Ok(key) = blake3::Hash::from_hex(text.strip_prefix("0x").unwrap_or(&text)) {
        return Some(key.into());
    }
    let standard = text.trim_end_matches('=').replace('-', "+").replace('_', "/");
    STANDARD_NO_PAD.decode(standard).ok()?.try_into().ok()
}

#[cfg(test)]
mod tests {
    use base64::engine::general_purpose::{STANDARD, URL_SAFE_NO_PAD};

    use super::*;

    fn utf16(text: &str) -> Vec<u8> {
        format!("\u{feff}{text}").encode_utf16().flat_map(u16::to_le_bytes).collect()
    }

    #[test]
    fn all_encodings_of_a_key_are_equivalent() {
        // This key begins like UTF-16 and ends with a newline.
        let mut key = [0xfb; KEY_BYTES];
        (key[0], key[1], key[31]) = (0xff, 0xfe, b'\n');
        let hex = blake3::Hash::from(key).to_string();
        let mut files = vec![key.to_vec(), [&key[..], b"\n"].concat()];
        for text in [
            format!("0x{}", hex.to_uppercase()),
            format!("{}\n{}", &hex[..60], &hex[60..]),
            hex,
            STANDARD.encode(key),
            URL_SAFE_NO_PAD.encode(key),
        ] {
            let line = format!(" {text} \r\n");
            files.extend([
                utf16(&line),
                format!("\u{feff}{line}").into(),
                line.into(),
                text.into(),
            ]);
        }
        for file in files {
            assert_eq!(parse_key(&file), Some(key), "{}", file.escape_ascii());
        }
    }

    #[test]
    fn passphrases_and_keys_of_other_sizes_are_rejected() {
        let texts = [0, 32, 63, 65, 128].map(|length| "a".repeat(length).into_bytes());
        let others = ["ä".repeat(16).into(), utf16("fifteen letters"), vec![0; 32], vec![0xfb; 33]];
        for file in texts.into_iter().chain(others) {
            assert_eq!(parse_key(&file), None, "{}", file.escape_ascii());
        }
    }

    #[test]
    fn any_change_of_contents_path_or_key_is_detected() {
        let key = RepositoryKey([1; KEY_BYTES]);
        let file = key.encrypt("a", b"secret", [2; SALT_BYTES]);
        assert_eq!(key.decrypt("a", &file).unwrap(), "secret");
        assert_eq!(key.decrypt("b", &file), None);
        assert_eq!(RepositoryKey([3; KEY_BYTES]).decrypt("a", &file), None);
        for bit in 0..file.len() * 8 {
            let mut flipped = file.to_vec();
            flipped[bit / 8] ^= 1 << (bit % 8);
            assert_eq!(key.decrypt("a", &flipped).or(key.decrypt("a", &file[..bit / 8])), None);
        }
    }

    /// The expected values were computed with the Python packages `blake3` and `cryptography`.
    #[test]
    fn the_format_is_stable() {
        let key = RepositoryKey([1; KEY_BYTES]);
        assert_eq!(key.id(), "73bd8028aefa1d5f");
        assert_eq!(
            key.chunk_name("00"),
            "fafd4604947eac00003c2112a1c4468b4bf90cc3bd7c0e68d0a4692102d71dbe"
        );
        let file = STANDARD.encode(key.encrypt("a", b"secret", [2; SALT_BYTES]));
        assert_eq!(
            file,
            "cXVvcmF0ZTMCAgICAgICAgICAgICAgICAgICAgICAgICAgICAgICAnOr9CoJPDUIt4/F1CIMhfsB6luj8ds="
        );
    }
}
