//! Asks stores of release 0.1.7 for their saved copies of disputed replicas, which their reports do
//! not count. The decisions are in [`crate::core::health::saved_copies`].

use std::convert::Infallible;
use std::time::Duration;

use futures::future::join_all;
use quorate_proto::identity::Recipient;
use quorate_proto::wire::consistency::ListSavedRequest;
use quorate_proto::wire::consistency::replicas_client::ReplicasClient;
use tokio::time::{sleep, timeout};
use tonic::Status;

use super::context::ServiceContext;
use crate::core::health::saved_copies::{CopyAnswer, CopyQuestion};

/// Interval between two calls to a store, which is that of its reports.
const INTERVAL: Duration = Duration::from_secs(1);
/// Timeout of a call.
const CALL_TIMEOUT: Duration = Duration::from_secs(5);

/// On the leader, keeps asking the stores on whose answers a decision depends.
pub(super) async fn ask_stores(context: &ServiceContext) -> Infallible {
    loop {
        let questions = context.with_leader(|leader, state| leader.copy_questions(state));
        let calls = questions.into_iter().flatten().map(|question| async move {
            if let Ok(Err(status)) = timeout(CALL_TIMEOUT, ask(context, question)).await {
                let reason = status.message();
                tracing::debug!(store = %question.store, reason, "cannot list saved replicas");
            }
        });
        tokio::join!(join_all(calls), sleep(INTERVAL));
    }
}

async fn ask(context: &ServiceContext, question: CopyQuestion) -> Result<(), Status> {
    let address = context.state.read().stores().get(&question.store).map(|it| it.address.clone());
    let address = address.ok_or_else(|| Status::not_found("the store is not known"))?;
    let channel = context.security.dialer().dial(&address).await.map_err(Status::unavailable)?;
    let recipient = Recipient::store(context.cluster_id(), question.store);
    let mut client = ReplicasClient::new(channel).max_decoding_message_size(usize::MAX);
    let listed = client.list_saved(recipient.request(ListSavedRequest {})).await?;
    let copies = u32::try_from(listed.get_ref().replicas.len()).unwrap_or(u32::MAX);
    context.execute(CopyAnswer { question, copies }).await
}
