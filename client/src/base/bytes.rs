//! The conversion of owned and borrowed arguments to keys and values.

use std::{borrow::Cow, sync::Arc};

use bytes::{Bytes, BytesMut};

/// A key or a value: anything that is `Into<Bytes>`, a byte array, or a reference to a string or to
/// bytes.
///
/// To keep a variable, pass `&variable`, whether it is a `String`, a `&str`, a `Vec<u8>`, a
/// `&[u8]` or a `Bytes`:
///
/// ```no_run
/// # use quorate_client::{Transaction, TxnResult};
/// async fn rename(txn: &Transaction, from: &str, to: &[u8]) -> TxnResult<()> {
///     let value = txn.get(&from).await?.unwrap_or_default();
///     txn.delete(&from)?;
///     txn.put(&to, value)
/// }
/// ```
///
/// Without that `&`, a `&str` or `&[u8]` converts as `Bytes` defines it: without a copy, and only if
/// it is `'static`. The compiler then reports that "borrowed data escapes". Implementations cannot
/// differ in a lifetime alone, so no bound accepts both those and every `Into<Bytes>`.
///
/// The compiler infers `Form`, which only keeps the two kinds of implementations apart.
#[diagnostic::on_unimplemented(
    message = "`{Self}` is not a key or a value",
    note = "pass a string, bytes, a reference to either, or a type that is `Into<Bytes>`"
)]
pub trait IntoBytes<Form> {
    /// Converts the argument, and copies it if it is borrowed.
    fn into_owned_bytes(self) -> Bytes;
}

/// The form of an argument that is `Into<Bytes>`.
#[derive(Debug)]
pub enum Owned {}

/// The form of an argument that is a reference or an array.
#[derive(Debug)]
pub enum Borrowed {}

impl<T: Into<Bytes>> IntoBytes<Owned> for T {
    fn into_owned_bytes(self) -> Bytes {
        self.into()
    }
}

// An implementation for every `&T` would be ambiguous for an application's type that has both
// `AsRef<[u8]>` and `From<&T> for Bytes`.
macro_rules! borrowed {
    ($($owner:ty),*) => {$(
        impl IntoBytes<Borrowed> for &$owner {
            fn into_owned_bytes(self) -> Bytes {
                Bytes::copy_from_slice(self[..].as_ref())
            }
        }
    )*};
}

borrowed!(String, Box<str>, Arc<str>, Cow<'_, str>);
borrowed!(Vec<u8>, Box<[u8]>, Arc<[u8]>, Cow<'_, [u8]>, BytesMut);

impl IntoBytes<Borrowed> for &Bytes {
    fn into_owned_bytes(self) -> Bytes {
        self.clone()
    }
}

impl<const N: usize> IntoBytes<Borrowed> for &[u8; N] {
    fn into_owned_bytes(self) -> Bytes {
        Bytes::copy_from_slice(self)
    }
}

impl<const N: usize> IntoBytes<Borrowed> for [u8; N] {
    fn into_owned_bytes(self) -> Bytes {
        Bytes::copy_from_slice(&self)
    }
}

impl<T: AsRef<[u8]> + ?Sized> IntoBytes<Borrowed> for &&T {
    fn into_owned_bytes(self) -> Bytes {
        Bytes::copy_from_slice((**self).as_ref())
    }
}
