//! Checksums, and other reads that send one request to each region of a range.

use std::ops::ControlFlow;

use futures::TryStreamExt as _;
use quorate_proto::checksum::Checksum;
use quorate_proto::tikv_checksum::Checksum as TikvChecksum;
use quorate_proto::wire::kvrpcpb::{self, Context, RawChecksumRequest, RawChecksumResponse};
use quorate_proto::wire::tikvpb::batch_commands_request::request::Cmd as RequestCmd;
use quorate_proto::wire::tikvpb::batch_commands_response::response::Cmd as ResponseCmd;
use quorate_proto::{KeyRange, Region};

use crate::{
    base::{
        error::{Error, Result},
        limits::check_range,
        options::ReadFrom,
        range::IntoKeyRange,
    },
    dispatch::{
        client::{Client, Inner, unexpected_response},
        execute::{Exchange, RegionLookup},
    },
    transport::command::StoreResponse,
};

impl Client {
    /// Returns the checksum of a range's pairs, without their TTLs. Each region is read at a
    /// different time and gets the full deadline.
    ///
    /// The stores compute it. Below `cluster_version` 20, the client downloads the range and
    /// computes the same value.
    ///
    /// # Errors
    /// As [`Client::get`].
    pub async fn checksum(&self, range: impl IntoKeyRange) -> Result<Checksum> {
        let keys = range.into_key_range();
        if let Some(sum) = self.checksum_at_stores(&keys).await? {
            return Ok(sum);
        }
        let mut sum = Checksum::default();
        let mut pairs = self.range(keys);
        while let Some((key, value)) = pairs.try_next().await? {
            sum += Checksum::of(&key, &value);
        }
        Ok(sum)
    }

    /// Returns TiKV's checksum of a range. It is the cheapest way to count keys and bytes, because
    /// the stores always compute it.
    ///
    /// # Errors
    /// As [`Client::get`].
    #[doc(hidden)]
    pub async fn tikv_checksum(&self, keys: KeyRange) -> Result<TikvChecksum> {
        let mut sum = TikvChecksum::default();
        let add = |part: &RawChecksumResponse| {
            sum += TikvChecksum {
                crc64: part.checksum,
                keys: part.total_kvs,
                bytes: part.total_bytes,
            };
            ControlFlow::Continue(())
        };
        self.read_checksums(&keys, false, add).await?;
        Ok(sum)
    }

    /// Adds up the checksums of the regions. Returns `None` if a store sends no hash.
    async fn checksum_at_stores(&self, keys: &KeyRange) -> Result<Option<Checksum>> {
        let mut sum = Checksum::default();
        let mut has_hashes = true;
        let add = |part: &RawChecksumResponse| {
            let Ok(hash) = part.hash[..].try_into().map(u128::from_be_bytes) else {
                has_hashes = false;
                return ControlFlow::Break(());
            };
            sum += Checksum::new(hash, part.total_kvs, part.total_bytes);
            ControlFlow::Continue(())
        };
        self.read_checksums(keys, true, add).await?;
        Ok(has_hashes.then_some(sum))
    }

    /// Passes the checksum of each region's part of `keys` to `add`, until that breaks.
    async fn read_checksums(
        &self,
        keys: &KeyRange,
        with_hash: bool,
        mut add: impl FnMut(&RawChecksumResponse) -> ControlFlow<()>,
    ) -> Result<()> {
        check_range(&keys.start, &keys.end)?;
        let make_request = |KeyRange { start, end }, context| {
            let ranges = vec![kvrpcpb::KeyRange { start_key: start, end_key: end }];
            RequestCmd::RawChecksum(RawChecksumRequest {
                context: Some(context),
                algorithm: 0,
                ranges,
                with_hash,
            })
        };
        let read = |response: &StoreResponse| {
            let ResponseCmd::RawChecksum(part) = response.other()? else { return None };
            Some(add(part))
        };
        // Give each attempt half of the deadline: reading a whole region can be slow, and a retry
        // would not be faster.
        let client =
            self.clone_with(|inner| inner.options.read_attempt = inner.options.deadline / 2);
        client.inner.read_regions("checksum", self.inner.read_from, keys, make_request, read).await
    }
}

impl Inner {
    /// Sends one request to each region of `keys`. `make_request` builds it for the remaining
    /// range; `read` consumes the response, and returns whether to go on, or `None` if the response
    /// is of the wrong kind.
    pub(crate) async fn read_regions(
        &self,
        operation: &'static str,
        from: ReadFrom,
        keys: &KeyRange,
        make_request: impl Fn(KeyRange, Context) -> RequestCmd + Sync,
        mut read: impl FnMut(&StoreResponse) -> Option<ControlFlow<()>>,
    ) -> Result<()> {
        let mut remaining = keys.clone();
        loop {
            let (mut attempt, lookup) =
                (self.read_retry_state(operation, from), RegionLookup::At(remaining.start.clone()));
            let make = |_: &Region, context| Some(make_request(remaining.clone(), context));
            let (response, route) = match self.send_with_retry(&mut attempt, &lookup, &make).await?
            {
                Exchange::Response(response, route) => (response, route),
                Exchange::TooLarge(reason) => return Err(Error::Refused { operation, reason }),
                Exchange::Moved => continue,
            };
            let flow = read(&response).ok_or_else(|| unexpected_response(&attempt, &response))?;
            if flow.is_break() || route.region.range.covers(&remaining) {
                return Ok(());
            }
            remaining.start = route.region.range.end.clone();
        }
    }
}
