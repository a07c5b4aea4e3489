//! Keyspaces of API V2: their names, their ids, and the key prefixes that an id stands for.

use bytes::Bytes;

/// The keyspace that always exists. Its id is 0.
pub const DEFAULT_NAME: &str = "DEFAULT";
/// The largest keyspace id. With ids up to this one, a keyspace's prefix and its exclusive end
/// begin with `r\x00` or `x\x00`, which textual API V1 keys never do. The stores' role-based access
/// check relies on that: an API V2 raw key that does not begin with `r\x00` could collide with a V1
/// key, so a caller needs a role on all keys to access it.
pub const MAX_ID: u32 = 0xfffe;
/// Maximum number of keyspaces, so that a list of them fits in any client's response.
pub const MAX_KEYSPACES: usize = 10_000;
/// Maximum length of a name, in bytes.
pub const MAX_NAME_BYTES: usize = 64;

/// Returns the prefixes of a keyspace's raw keys and of its transactional keys, in that order.
pub fn prefixes(id: u32) -> [Bytes; 2] {
    let [_, high, middle, low] = id.to_be_bytes();
    b"rx".map(|mode| Bytes::copy_from_slice(&[mode, high, middle, low]))
}

/// Returns the id of the keyspace in which all keys with this prefix lie, if any.
pub fn id_of(prefix: &[u8]) -> Option<u32> {
    match *prefix {
        [b'r' | b'x', high, middle, low, ..] => Some(u32::from_be_bytes([0, high, middle, low])),
        _ => None,
    }
}

/// Checks the name of a new keyspace.
///
/// # Errors
/// Fails if the name is invalid. The message states the rule that it breaks.
pub fn check_name(name: &str) -> Result<(), String> {
    let is_valid = name.len() <= MAX_NAME_BYTES
        && name.starts_with(|first: char| first.is_ascii_alphanumeric())
        && name.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"-_".contains(&byte));
    if !is_valid {
        return Err(format!(
            "a keyspace name must have 1 to {MAX_NAME_BYTES} ASCII letters, digits, `-` and `_`, \
             and begin with a letter or a digit"
        ));
    }
    if name.eq_ignore_ascii_case(DEFAULT_NAME) {
        return Err(format!("the keyspace {DEFAULT_NAME} is built in, and its name is reserved"));
    }
    Ok(())
}
