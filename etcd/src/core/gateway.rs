//! The composition of a gateway's services.

use std::sync::Arc;

use quorate_client::{Client, OnBehalf};

use super::{
    concurrency::Concurrency,
    context::{Context, Identity},
    epoch,
    kv::Kv,
    lease::Leases,
    limits::Limits,
    revision::Spacing,
    watch::Watches,
};

/// etcd's services on one SDK client. Any number of gateways can serve the same data.
pub struct Gateway {
    /// The state that the services share.
    pub context: Arc<Context>,
    /// The KV service.
    pub kv: Arc<Kv>,
    /// The Lease service.
    pub leases: Arc<Leases>,
    /// The Watch service.
    pub watches: Arc<Watches>,
    /// The Lock and Election services.
    pub concurrency: Arc<Concurrency>,
    spacing: Spacing,
}

impl Gateway {
    /// Creates a gateway, which serves only while [`Self::run`] is polled.
    pub fn new(client: &Client, identity: Identity, limits: Limits) -> Self {
        let context = Context::new(client, identity, limits);
        let kv = Kv::new(Arc::clone(&context));
        let leases = Leases::new(Arc::clone(&context));
        let watches = Watches::new(Arc::clone(&context));
        let concurrency = Arc::new(Concurrency {
            context: Arc::clone(&context),
            kv: Arc::clone(&kv),
            leases: Arc::clone(&leases),
            watches: Arc::clone(&watches),
            client: OnBehalf::default(),
        });
        Self { context, kv, leases, watches, concurrency, spacing: Spacing::Default }
    }

    /// Chooses the revisions that the data gets if it has no keys or leases when the gateway starts.
    #[must_use]
    pub fn with_spacing(self, spacing: Spacing) -> Self {
        Self { spacing, ..self }
    }

    /// Does the background work. Never returns.
    pub async fn run(&self) {
        futures::join!(
            epoch::run(&self.context, self.spacing),
            self.kv.run(),
            self.leases.run(),
            self.watches.run(&self.kv, &self.leases)
        );
    }
}
