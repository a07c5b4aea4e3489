//! Work that runs as a task while a caller waits for it.
//!
//! A caller may stop polling a future without dropping it, as it does with a stream whose `next` is
//! cancelled. So a future that the application polls must neither hold nor queue for a permit or a
//! lock that other calls need. Such work runs as a task.

use futures::{
    FutureExt as _,
    channel::oneshot,
    future::{BoxFuture, Either, select},
};

/// Returns a task that runs `work`, and the future of its output. Dropping that future ends the
/// task. The output is `None` if the task is dropped first.
pub(crate) fn with_output<T: Send + 'static>(
    work: BoxFuture<'static, T>,
) -> (impl Future<Output = ()> + Send, impl Future<Output = Option<T>> + Send) {
    let (mut sender, receiver) = oneshot::channel();
    let task = async move {
        let output = match select(sender.cancellation(), work).await {
            Either::Left(_) => return,
            Either::Right((output, _)) => output,
        };
        let _ = sender.send(output);
    };
    (task, receiver.map(Result::ok))
}
