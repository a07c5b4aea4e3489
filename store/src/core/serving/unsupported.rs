//! Responses to the unsupported commands of a `BatchCommands` stream.
//!
//! The Go client takes an empty response for a broken connection and retries until its deadline. So
//! each command that it can send on behalf of a caller gets an error in a response of its own kind.

use quorate_wire::kvrpcpb::{UnsupportedCoprocessorResponse, UnsupportedResponse};
use quorate_wire::tikvpb::batch_commands_request::request::Cmd as Asked;
use quorate_wire::tikvpb::batch_commands_response::response::Cmd as Response;

use super::answers::final_error;

/// A pattern that matches the unsupported commands.
macro_rules! unsupported_command {
    () => {
        Asked::Gc(_)
            | Asked::Coprocessor(_)
            | Asked::RawCoprocessor(_)
            | Asked::FlashbackToVersion(_)
            | Asked::PrepareFlashbackToVersion(_)
            | Asked::Flush(_)
            | Asked::BufferBatchGet(_)
    };
}
pub(super) use unsupported_command;

/// Returns the error response for an unsupported command, and `None` for any other.
pub fn refuse_unsupported(asked: &Asked) -> Option<Response> {
    let error = |what: &str| Some(final_error(format!("Quorate does not support {what}")));
    let refusal = |what| UnsupportedResponse { region_error: error(what) };
    Some(match asked {
        Asked::Gc(_) => Response::Gc(refusal("KvGC: stores collect old versions by themselves")),
        Asked::Coprocessor(_) => Response::Coprocessor(UnsupportedCoprocessorResponse {
            region_error: error("the coprocessor"),
        }),
        Asked::RawCoprocessor(_) => Response::RawCoprocessor(refusal("the coprocessor")),
        Asked::FlashbackToVersion(_) => Response::FlashbackToVersion(refusal("flashback")),
        Asked::PrepareFlashbackToVersion(_) => {
            Response::PrepareFlashbackToVersion(refusal("flashback"))
        }
        Asked::Flush(_) => Response::Flush(refusal("pipelined transactions")),
        Asked::BufferBatchGet(_) => Response::BufferBatchGet(refusal("pipelined transactions")),
        _ => return None,
    })
}
