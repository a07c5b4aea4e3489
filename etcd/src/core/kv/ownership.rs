//! Decides which gateway works on an [unfinished](super::unfinished) deletion.
//!
//! The *owner* rewrites the record until it is done. Another gateway takes over by writing the
//! record before it deletes anything, and the owner stops when it finds that write in the history.
//! Both delete only versions from before the deletion began, so it is safe if they overlap, or if a
//! late write brings back the record of a finished deletion.

use std::{pin::pin, time::Duration};

use futures::future::{Either, select};
use quorate_client::Timestamp;
use tracing::debug;

use super::unfinished::{Deletion, replay};
use crate::core::{
    context::Context,
    error::{Error, Result},
};

/// Interval at which owners rewrite their records, and at which all gateways read those.
pub(super) const INTERVAL: Duration = Duration::from_secs(1);

/// A deletion that this gateway works on.
pub(super) struct Ownership<'a> {
    context: &'a Context,
    id: u64,
    record: Deletion,
    /// No other gateway was seen to write the record up to this timestamp.
    checked: Timestamp,
    /// False if a part of the history that could have shown such a write was gone.
    is_certain: bool,
}

impl<'a> Ownership<'a> {
    /// Writes a new or an abandoned record as this gateway's.
    pub(super) async fn take(context: &'a Context, id: u64, mut record: Deletion) -> Result<Self> {
        record.owner = context.io().random();
        let checked = record.store(context, id).await?;
        Ok(Self { context, id, record, checked, is_certain: true })
    }

    /// Renews the record during `work`, and removes it if that succeeds. Fails if another gateway
    /// may have taken over, because the result would lack the keys which that one has deleted.
    pub(super) async fn keep_during<T>(
        mut self,
        work: impl Future<Output = Result<T>>,
    ) -> Result<T> {
        let lost = || Error::Timeout("another gateway may have taken over the deletion".to_owned());
        let done = match select(pin!(work), pin!(self.renew_until_lost())).await {
            Either::Left((done, _)) => done?,
            Either::Right(_) => return Err(lost()),
        };
        let is_held = self.is_held().await?;
        Deletion::remove(self.context, self.id).await?;
        (is_held && self.is_certain).then_some(done).ok_or_else(lost)
    }

    async fn renew_until_lost(&mut self) {
        loop {
            self.context.io().sleep(INTERVAL).await;
            let renewed = match self.is_held().await {
                Ok(true) => self.record.store(self.context, self.id).await,
                Ok(false) => return,
                Err(error) => Err(error),
            };
            if let Err(error) = renewed {
                debug!(?error, "cannot renew the record of a deletion");
            }
        }
    }

    /// Returns false if anything else has written or removed the record since the last check.
    async fn is_held(&mut self) -> Result<bool> {
        let (own_id, owner, mut is_held) = (self.id, self.record.owner, true);
        let check = |id: u64, _: Timestamp, record: Option<Deletion>| {
            is_held &= id != own_id || record.is_some_and(|it| it.owner == owner);
        };
        self.is_certain &= replay(self.context, &mut self.checked, check).await?;
        Ok(is_held)
    }
}
