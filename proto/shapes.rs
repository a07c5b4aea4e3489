//! Generates the shapes of all request messages, for `src/footprint.rs`.

use std::collections::{BTreeMap, BTreeSet};
use std::error::Error;
use std::fmt::Write as _;

use heck::{ToSnakeCase as _, ToUpperCamelCase as _};
use protox::prost_reflect::prost_types::FileDescriptorSet;
use protox::prost_reflect::{DescriptorPool, Kind, MessageDescriptor};

/// Returns the source of `request_type`, and of one function for each message that a request can
/// contain.
pub(crate) fn generate(files: &FileDescriptorSet) -> Result<String, Box<dyn Error>> {
    let pool = DescriptorPool::from_file_descriptor_set(files.clone())?;
    let mut pending = Vec::new();
    let mut code = String::from(
        "/// Returns the request type of the RPC at `/SERVICE/METHOD`, if there is such an RPC.\n\
         pub fn request_type(path: &str) -> Option<RequestType> { Some(match path {\n",
    );
    for service in pool.services() {
        for method in service.methods() {
            let path = format!("/{}/{}", service.full_name(), method.name());
            let (shape, is_stream) = (function(&method.input()), method.is_client_streaming());
            writeln!(
                code,
                "{path:?} => RequestType {{ shape: {shape}, is_stream: {is_stream} }},"
            )?;
            pending.push(method.input());
        }
    }
    code += "_ => return None, }) }\n";

    let mut shapes = BTreeMap::new();
    while let Some(message) = pending.pop() {
        if shapes.contains_key(&function(&message)) {
            continue;
        }
        let mut arms = String::new();
        for field in message.fields() {
            let (number, is_list) = (field.number(), field.is_list());
            let (item, content) = match field.kind() {
                Kind::Message(inner) if !field.is_map() => {
                    let item = rust_type(&inner);
                    if can_grow(&inner, &mut BTreeSet::new()) {
                        pending.push(inner.clone());
                        (item, format!("Message({})", function(&inner)))
                    } else {
                        (item, "Opaque".into())
                    }
                }
                _ if !is_list && !field.is_map() => continue,
                Kind::Bytes | Kind::String => ("prost::bytes::Bytes".into(), "Opaque".into()),
                Kind::Uint64 | Kind::Int64 => ("u64".into(), "Varints".into()),
                Kind::Uint32 | Kind::Int32 | Kind::Bool | Kind::Enum(_) => {
                    ("u32".into(), "Varints".into())
                }
                _ => Err(format!("add the type of {} to proto/shapes.rs", field.full_name()))?,
            };
            writeln!(
                arms,
                "{number} => Some(Field {{ size: size_of::<{item}>(), is_list: {is_list}, \
                 content: Content::{content} }}),"
            )?;
        }
        shapes.insert(function(&message), arms);
    }
    for (name, arms) in shapes {
        writeln!(
            code,
            "fn {name}(tag: u64) -> Option<Field> {{ match tag {{\n{arms}_ => None }} }}"
        )?;
    }
    Ok(code)
}

/// Returns true if a message contains a list or is recursive, at any depth.
fn can_grow(message: &MessageDescriptor, parents: &mut BTreeSet<String>) -> bool {
    if !parents.insert(message.full_name().to_owned()) {
        return true;
    }
    let grows = message.fields().any(|field| {
        field.is_list()
            || field.is_map()
            || field.kind().as_message().is_some_and(|inner| can_grow(inner, parents))
    });
    parents.remove(message.full_name());
    grows
}

fn function(message: &MessageDescriptor) -> String {
    message.full_name().to_snake_case()
}

fn rust_type(message: &MessageDescriptor) -> String {
    let mut path: Vec<_> = message.full_name().split('.').map(|it| it.to_snake_case()).collect();
    path.pop();
    format!("crate::wire::{}::{}", path.join("::"), message.name().to_upper_camel_case())
}
