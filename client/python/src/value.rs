//! Converts arguments from Python, and results to it.

use std::ops::Bound::{Excluded, Included, Unbounded};
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use pyo3::IntoPyObjectExt as _;
use pyo3::exceptions::PyTypeError;
use pyo3::prelude::*;
use pyo3::types::{PyByteArray, PyBytes, PyMemoryView, PyString, PyTuple};
use quorate_client::{IntoKeyRange as _, KeyRange, Timestamp};

use crate::failure::Failure;
use crate::runtime::Runtime;

/// A key or value. It is copied, so that no task holds a Python object.
pub(crate) struct Data(pub(crate) Bytes);

impl FromPyObject<'_, '_> for Data {
    type Error = PyErr;

    fn extract(object: Borrowed<'_, '_, PyAny>) -> PyResult<Self> {
        if let Ok(bytes) = object.cast::<PyBytes>() {
            Ok(Self(Bytes::copy_from_slice(bytes.as_bytes())))
        } else if let Ok(text) = object.cast::<PyString>() {
            Ok(Self(Bytes::copy_from_slice(text.to_str()?.as_bytes())))
        } else if object.is_instance_of::<PyByteArray>() || object.is_instance_of::<PyMemoryView>()
        {
            Ok(Self(PyByteArray::from(&object)?.to_vec().into()))
        } else {
            let found = object.get_type().name()?;
            Err(PyTypeError::new_err(format!("a key or value must be bytes or str, not {found}")))
        }
    }
}

pub(crate) fn all_bytes(keys: Vec<Data>) -> Vec<Bytes> {
    keys.into_iter().map(|key| key.0).collect()
}

/// The arguments `start`, `end` and `prefix`.
pub(crate) type Bounds = (Option<Data>, Option<Data>, Option<Data>);

pub(crate) fn key_range(bounds: Bounds) -> Result<KeyRange, Failure> {
    match bounds {
        (None, None, Some(prefix)) => Ok(quorate_client::prefix(prefix.0)),
        (_, _, Some(_)) => Err(Failure::invalid("pass either a prefix, or a start and an end")),
        (Some(start), Some(end), None) if end.0.is_empty() && !start.0.is_empty() => {
            Err(Failure::invalid("an empty end precedes all keys; pass end=None for no bound"))
        }
        (start, end, None) => {
            let start = start.map_or(Unbounded, |key| Included(key.0));
            Ok((start, end.map_or(Unbounded, |key| Excluded(key.0))).into_key_range())
        }
    }
}

/// Converts the argument `name`, which must be positive.
pub(crate) fn duration(name: &str, seconds: f64) -> Result<Duration, Failure> {
    if seconds > 0.0 {
        Ok(Duration::try_from_secs_f64(seconds).unwrap_or(Duration::MAX))
    } else {
        Err(Failure::invalid(format!("{name} must be a positive number of seconds, not {seconds}")))
    }
}

/// Converts the argument `name`, which must be at least `min`.
pub(crate) fn count(name: &str, number: i128, min: u64) -> Result<u64, Failure> {
    let invalid = || Failure::invalid(format!("{name} must be {min} to 2**64 - 1, not {number}"));
    u64::try_from(number).ok().filter(|number| *number >= min).ok_or_else(invalid)
}

pub(crate) fn row_limit(limit: Option<i128>) -> Result<usize, Failure> {
    let limit = limit.map_or(Ok(u64::MAX), |limit| count("limit", limit, 0))?;
    Ok(limit.try_into().unwrap_or(usize::MAX))
}

/// A result, which a task can build without the GIL.
pub(crate) enum Value {
    None,
    Bool(bool),
    Int(i128),
    Float(f64),
    Text(String),
    Bytes(Bytes),
    Tuple(Vec<Value>),
    Object(Box<Constructor>),
}

type Constructor = dyn FnOnce(Python<'_>, &Arc<Runtime>) -> PyResult<Py<PyAny>> + Send;

impl Value {
    /// Defers the creation of an object that owns the runtime, which a task must not do.
    pub(crate) fn object<T>(create: impl FnOnce(&Arc<Runtime>) -> T + Send + 'static) -> Self
    where
        T: for<'py> IntoPyObject<'py>,
    {
        Self::Object(Box::new(|py, runtime| create(runtime).into_py_any(py)))
    }

    pub(crate) fn into_python(self, py: Python<'_>, runtime: &Arc<Runtime>) -> PyResult<Py<PyAny>> {
        match self {
            Self::None => Ok(py.None()),
            Self::Bool(it) => it.into_py_any(py),
            Self::Int(it) => it.into_py_any(py),
            Self::Float(it) => it.into_py_any(py),
            Self::Text(it) => it.into_py_any(py),
            Self::Bytes(it) => PyBytes::new(py, &it).into_py_any(py),
            Self::Tuple(items) => {
                let items = items.into_iter().map(|item| item.into_python(py, runtime));
                PyTuple::new(py, items.collect::<PyResult<Vec<_>>>()?)?.into_py_any(py)
            }
            Self::Object(create) => create(py, runtime),
        }
    }
}

macro_rules! tuple {
    ($($item:expr),*) => { Value::Tuple(vec![$(Value::from($item)),*]) };
}
pub(crate) use tuple;

macro_rules! scalars {
    ($($type:ty => $variant:ident),*) => {$(
        impl From<$type> for Value {
            fn from(value: $type) -> Self {
                Self::$variant(value.into())
            }
        }
    )*};
}
scalars!(bool => Bool, i64 => Int, f64 => Float, &str => Text, Bytes => Bytes);

impl From<()> for Value {
    fn from((): ()) -> Self {
        Self::None
    }
}

impl From<Timestamp> for Value {
    fn from(at: Timestamp) -> Self {
        Self::Int(at.as_u64().into())
    }
}

impl<T: Into<Value>> From<Option<T>> for Value {
    fn from(option: Option<T>) -> Self {
        option.map_or(Self::None, T::into)
    }
}

impl<T: Into<Value>> From<Vec<T>> for Value {
    fn from(items: Vec<T>) -> Self {
        Self::Tuple(items.into_iter().map(T::into).collect())
    }
}

impl<T: Into<Value>> From<(Bytes, T)> for Value {
    fn from((key, value): (Bytes, T)) -> Self {
        Self::Tuple(vec![key.into(), value.into()])
    }
}
