//! Checksums, and other reads that send one request to each region of a range.

use quorate_proto::{KeyRange, Region, checksum::Checksum};
use quorate_wire::{
    kvrpcpb::{self, Context, RawChecksumRequest},
    tikvpb::{
        batch_commands_request::request::Cmd as RequestCmd,
        batch_commands_response::response::Cmd as ResponseCmd,
    },
};

use crate::{
    base::{
        error::{Error, Result},
        limits::check_range,
        options::ReadOptions,
        range::IntoKeyRange,
    },
    dispatch::{
        client::{Client, Inner, unexpected_response},
        execute::{Exchange, RegionLookup},
    },
    transport::command::StoreResponse,
};

impl Client {
    /// Returns the checksum of a range's pairs, computed by the stores. Each region is read at a
    /// different time and gets the full deadline.
    ///
    /// # Errors
    /// As [`Client::get`].
    pub async fn checksum(&self, range: impl IntoKeyRange) -> Result<Checksum> {
        let (keys, mut sum) = (range.into_key_range(), Checksum::default());
        check_range(&keys.start, &keys.end)?;
        let make_request = |KeyRange { start, end }, context| {
            let ranges = vec![kvrpcpb::KeyRange { start_key: start, end_key: end }];
            RequestCmd::RawChecksum(RawChecksumRequest {
                context: Some(context),
                algorithm: 0,
                ranges,
            })
        };
        let read = |response: &StoreResponse| {
            let ResponseCmd::RawChecksum(part) = response.other()? else { return None };
            sum += Checksum { crc64: part.checksum, keys: part.total_kvs, bytes: part.total_bytes };
            Some(())
        };
        // Give each attempt half of the deadline: reading a whole region can be slow, and a retry
        // would not be faster.
        let client =
            self.clone_with(|inner| inner.options.read_attempt = inner.options.deadline / 2);
        client
            .inner
            .read_regions("checksum", self.inner.read_options, &keys, make_request, read)
            .await?;
        Ok(sum)
    }
}

impl Inner {
    /// Sends one request to each region of `keys`. `make_request` builds it for the remaining
    /// range; `read` consumes the response, and returns `None` if it is of the wrong kind.
    pub(crate) async fn read_regions(
        &self,
        operation: &'static str,
        options: ReadOptions,
        keys: &KeyRange,
        make_request: impl Fn(KeyRange, Context) -> RequestCmd + Sync,
        mut read: impl FnMut(&StoreResponse) -> Option<()>,
    ) -> Result<()> {
        let mut remaining = keys.clone();
        loop {
            let (mut attempt, lookup) = (
                self.read_retry_state(operation, options),
                RegionLookup::At(remaining.start.clone()),
            );
            let make = |_: &Region, context| Some(make_request(remaining.clone(), context));
            let (response, route) = match self.send_with_retry(&mut attempt, &lookup, &make).await?
            {
                Exchange::Response(response, route) => (response, route),
                Exchange::TooLarge(reason) => return Err(Error::Refused { operation, reason }),
                Exchange::Moved => continue,
            };
            read(&response).ok_or_else(|| unexpected_response(&attempt, &response))?;
            if route.region.range.covers(&remaining) {
                return Ok(());
            }
            remaining.start = route.region.range.end.clone();
        }
    }
}
