//! Partitions the keys of a batch by region into parts of bounded size. Up to
//! [`crate::ClientOptions::batch_concurrency`] parts run concurrently. A part whose region has
//! split is partitioned again.

use bytes::Bytes;
use futures::{StreamExt, stream};
use quorate_proto::wire::kvrpcpb;
use quorate_proto::wire::tikvpb::batch_commands_request::request::Cmd as RequestCmd;

use super::{
    client::Inner,
    execute::{Exchange, RegionLookup, RetryState},
};
use crate::{
    base::error::{Error, Result},
    transport::command::StoreResponse,
};

/// Maximum items per write part.
pub(crate) const WRITE_ITEMS: usize = 1_024;
/// Maximum bytes per part, far below the size limit of a Raft log entry. A larger item gets a part
/// of its own.
pub(crate) const PART_BYTES: usize = 512 * 1024;

/// Describes a batch: the key and size of an item, the item limit, and how to build a request.
pub(crate) struct BatchSpec<T, M> {
    pub(crate) key: fn(&T) -> &Bytes,
    pub(crate) bytes: fn(&T) -> usize,
    pub(crate) max_items: usize,
    pub(crate) make_request: M,
}

/// The items of one part and their result.
pub(crate) struct BatchPart<T> {
    pub(crate) items: Vec<T>,
    pub(crate) result: Result<StoreResponse>,
    /// True if an attempt got no response and so may have been applied, regardless of `result`.
    pub(crate) maybe_applied: bool,
}

impl Inner {
    /// Partitions `items`, which must be sorted by key, and runs the parts.
    pub(crate) async fn run_parts<T, M>(
        &self,
        attempt: &RetryState,
        items: Vec<T>,
        spec: &BatchSpec<T, M>,
    ) -> Vec<BatchPart<T>>
    where
        T: Sync,
        M: Fn(&[T], kvrpcpb::Context) -> RequestCmd + Sync,
    {
        // A single item needs no partitioning.
        if items.len() == 1 {
            return self.run_part(attempt.for_part(), items, spec).await;
        }
        let (parts, failed) = self.partition(attempt, items, spec).await;
        let running = parts.into_iter().map(|part| self.run_part(attempt.for_part(), part, spec));
        let concurrency = self.options.batch_concurrency.max(1);
        let done = stream::iter(running).buffer_unordered(concurrency).collect::<Vec<_>>().await;
        done.into_iter().flatten().chain(failed).collect()
    }

    /// Partitions `items` by the cached routes. If a region lookup fails, the remaining items are
    /// returned as a failed part.
    pub(crate) async fn partition<T, M>(
        &self,
        attempt: &RetryState,
        mut items: Vec<T>,
        spec: &BatchSpec<T, M>,
    ) -> (Vec<Vec<T>>, Option<BatchPart<T>>) {
        let key_mode = attempt.key_mode();
        let mut parts = Vec::new();
        items.reverse();
        while let Some(first) = items.last() {
            let lookup = RegionLookup::At(key_mode.routing_key((spec.key)(first)));
            let route = match self.route(&mut attempt.for_part(), &lookup).await {
                Ok(route) => route,
                Err(error) => {
                    items.reverse();
                    return (
                        parts,
                        Some(BatchPart { items, result: Err(error), maybe_applied: false }),
                    );
                }
            };
            let mut part = Vec::new();
            let mut bytes = 0;
            while let Some(next) = items.pop_if(|item| {
                part.is_empty()
                    || (part.len() < spec.max_items
                        && bytes + (spec.bytes)(item) <= PART_BYTES
                        && route.region.range.contains(&key_mode.routing_key((spec.key)(item))))
            }) {
                bytes += (spec.bytes)(&next);
                part.push(next);
            }
            parts.push(part);
        }
        (parts, None)
    }

    /// Runs one part, and partitions it again if its region has changed.
    async fn run_part<T, M>(
        &self,
        mut attempt: RetryState,
        items: Vec<T>,
        spec: &BatchSpec<T, M>,
    ) -> Vec<BatchPart<T>>
    where
        T: Sync,
        M: Fn(&[T], kvrpcpb::Context) -> RequestCmd + Sync,
    {
        let key_mode = attempt.key_mode();
        let mut waiting = vec![items];
        let mut done = Vec::new();
        while let Some(mut items) = waiting.pop() {
            let (Some(first), Some(last)) = (items.first(), items.last()) else { continue };
            let lookup = RegionLookup::At(key_mode.routing_key((spec.key)(first)));
            let last = key_mode.routing_key((spec.key)(last));
            let exchanged = self
                .send_with_retry(&mut attempt, &lookup, &|region, context| {
                    region.range.contains(&last).then(|| (spec.make_request)(&items, context))
                })
                .await;
            let new_route = match exchanged {
                Ok(Exchange::Response(response, _)) => {
                    done.push(BatchPart {
                        items,
                        result: Ok(response),
                        maybe_applied: attempt.maybe_applied,
                    });
                    continue;
                }
                Ok(Exchange::TooLarge(_)) if items.len() > 1 => {
                    let rest = items.split_off(items.len() / 2);
                    waiting.extend([rest, items]);
                    continue;
                }
                Ok(Exchange::TooLarge(reason)) => {
                    Err(Error::Refused { operation: attempt.operation, reason })
                }
                Ok(Exchange::Moved) => self
                    .route(&mut attempt, &lookup)
                    .await
                    .map_err(|error| attempt.final_error(error)),
                Err(error) => Err(error),
            };
            match new_route {
                Ok(route) => {
                    let range = &route.region.range;
                    let inside = items.partition_point(|item| {
                        range.contains(&key_mode.routing_key((spec.key)(item)))
                    });
                    let rest = items.split_off(inside.max(1));
                    waiting.extend([rest, items]);
                }
                Err(error) => done.push(BatchPart {
                    items,
                    result: Err(error),
                    maybe_applied: attempt.maybe_applied,
                }),
            }
        }
        done
    }
}
