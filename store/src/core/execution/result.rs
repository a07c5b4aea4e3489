//! The result of a request, before it is converted to a wire response.

use bytes::Bytes;
use quorate_engine::EngineError;
use quorate_proto::RegionId;
use quorate_proto::wire::kvrpcpb::KvPair;
use quorate_proto::wire::tikvpb::batch_commands_response::response::Cmd as ResponseCmd;

use crate::core::format::command::CommandError;
use crate::core::format::region_error::RegionError;

/// The result of a request.
pub type RequestResult = Result<RequestOutput, RequestFailure>;

/// The output of a successful request.
#[derive(Debug, Clone, PartialEq)]
pub enum RequestOutput {
    /// The write is applied.
    Done,
    /// The value of a key, if it exists.
    Value(Option<Bytes>),
    /// Pairs that were found.
    Pairs(Vec<KvPair>),
    /// Any other output, already in wire form.
    Wire(Box<ResponseCmd>),
}

/// The reason why a request failed.
#[derive(Debug, Clone)]
pub enum RequestFailure {
    /// The request had no effect. The client may retry, here or elsewhere.
    Region(RegionError),
    /// The request is invalid, so retrying does not help.
    Invalid(String),
    /// The outcome of a write to this region is unknown: it may have been applied, or may be later.
    Undetermined(RegionId),
    /// The engine failed. If the error is fatal, stop the process.
    Engine(EngineError),
}

impl From<RegionError> for RequestFailure {
    fn from(error: RegionError) -> Self {
        RequestFailure::Region(error)
    }
}

impl From<CommandError> for RequestFailure {
    fn from(error: CommandError) -> Self {
        RequestFailure::Invalid(error.to_string())
    }
}

impl From<ResponseCmd> for RequestOutput {
    fn from(response: ResponseCmd) -> Self {
        Self::Wire(Box::new(response))
    }
}
