//! Lets a store limit the memory of the feeds that it runs for gRPC clients.

use futures::future::BoxFuture;
use quorate_proto::wire::change_feed::Page;

/// Decides which pages a feed may keep. Public only for stores: this is not a stable API.
pub trait PageBudget: Send + Sync {
    /// Accounts for a page that has arrived. Returns false if the feed must drop the page.
    fn admit(&self, page: &mut Page) -> bool;

    /// Waits until the dropped pages, if any, are worth reading again.
    fn ready(&self) -> BoxFuture<'_, ()>;
}
