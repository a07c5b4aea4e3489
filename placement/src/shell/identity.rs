//! Checks that a call which this member is about to serve is meant for it.

use quorate_proto::identity::Recipient;
use quorate_server::identity::check_recipient;
use tonic::Status;
use tonic::codegen::http::Request;

use super::context::ServiceContext;

/// Rejects a call for another process. The call may also reveal that this member has lost its disk.
pub(super) fn check<B>(request: &Request<B>, context: &ServiceContext) -> Result<(), Status> {
    context.founding.observe(request, context);
    let me = &context.local.me;
    check_recipient(request, Recipient::member(context.cluster_id(), me.id), &me.address, |name| {
        let state = context.state.read();
        context.local.members(&state).any(|it| it.id != me.id && it.address == name)
            || state.stores().values().any(|it| it.address == name && !it.persisted_state.is_gone())
    })
}
