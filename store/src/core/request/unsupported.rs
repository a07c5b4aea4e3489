//! Responses to the unsupported commands of a `BatchCommands` stream.
//!
//! The Go client treats an empty response as a broken connection and retries until its deadline. So
//! each unsupported command that an application can send with that client gets an error, in the
//! matching response type.

use quorate_proto::wire::kvrpcpb::{UnsupportedCoprocessorResponse, UnsupportedResponse};
use quorate_proto::wire::tikvpb::batch_commands_request::request::Cmd as RequestCmd;
use quorate_proto::wire::tikvpb::batch_commands_response::response::Cmd as ResponseCmd;

use super::response::final_error;

/// A pattern that matches the unsupported commands.
macro_rules! unsupported_command {
    () => {
        RequestCmd::Gc(_)
            | RequestCmd::Coprocessor(_)
            | RequestCmd::RawCoprocessor(_)
            | RequestCmd::FlashbackToVersion(_)
            | RequestCmd::PrepareFlashbackToVersion(_)
            | RequestCmd::Flush(_)
            | RequestCmd::BufferBatchGet(_)
            | RequestCmd::Import(_)
            | RequestCmd::GetHealthFeedback(_)
            | RequestCmd::BroadcastTxnStatus(_)
    };
}
pub(super) use unsupported_command;

/// Returns the error response for an unsupported command, and `None` for any other.
pub fn refuse_unsupported(cmd: &RequestCmd) -> Option<ResponseCmd> {
    let error = |what: &str| Some(final_error(format!("Quorate does not support {what}")));
    let refusal = |what| UnsupportedResponse { region_error: error(what) };
    Some(match cmd {
        RequestCmd::Gc(_) => ResponseCmd::Gc(refusal("KvGC: stores run MVCC GC automatically")),
        RequestCmd::Coprocessor(_) => ResponseCmd::Coprocessor(UnsupportedCoprocessorResponse {
            region_error: error("Coprocessor (the coprocessor)"),
        }),
        RequestCmd::RawCoprocessor(_) => {
            ResponseCmd::RawCoprocessor(refusal("RawCoprocessor (the coprocessor)"))
        }
        RequestCmd::FlashbackToVersion(_) => {
            ResponseCmd::FlashbackToVersion(refusal("KvFlashbackToVersion (flashback)"))
        }
        RequestCmd::PrepareFlashbackToVersion(_) => ResponseCmd::PrepareFlashbackToVersion(
            refusal("KvPrepareFlashbackToVersion (flashback)"),
        ),
        RequestCmd::Flush(_) => ResponseCmd::Flush(refusal("KvFlush (pipelined transactions)")),
        RequestCmd::BufferBatchGet(_) => {
            ResponseCmd::BufferBatchGet(refusal("KvBufferBatchGet (pipelined transactions)"))
        }
        RequestCmd::Import(_) => ResponseCmd::Import(refusal("KvImport")),
        RequestCmd::GetHealthFeedback(_) => {
            ResponseCmd::GetHealthFeedback(refusal("GetHealthFeedback"))
        }
        // TiKV's response has no error field, so clients skip this one. The request is only a hint.
        RequestCmd::BroadcastTxnStatus(_) => {
            ResponseCmd::BroadcastTxnStatus(refusal("BroadcastTxnStatus"))
        }
        _ => return None,
    })
}
