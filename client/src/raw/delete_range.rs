//! The deletion of a range of raw keys, which proceeds region by region.

use quorate_proto::wire::kvrpcpb;
use quorate_proto::wire::tikvpb::batch_commands_request::request::Cmd as RequestCmd;
use quorate_proto::{KeyRange, Region, key};

use super::scan::lower_end;
use crate::{
    base::{
        bytes::IntoBytes,
        deletion::RAW_DELETIONS,
        error::{Error, Result},
        limits::check_range,
    },
    dispatch::{
        client::{Client, unexpected_response},
        execute::{Exchange, RegionLookup},
    },
    transport::command::StoreResponse,
};

impl Client {
    /// Deletes every raw key of `[start, end)`, region by region. It is atomic within one region,
    /// but not across regions.
    ///
    /// # Errors
    /// [`Error::InvalidArgument`] if a bound is empty: an open range needs [`Client::delete_from`],
    /// [`Client::delete_before`] or [`Client::delete_all`]. Otherwise as [`Client::put`]. If a
    /// region fails after others succeeded, returns [`Error::Undetermined`] with the key that was
    /// reached. A retry is harmless unless the range has been written to since.
    pub async fn delete_range<S, E>(
        &self,
        start: impl IntoBytes<S>,
        end: impl IntoBytes<E>,
    ) -> Result<()> {
        let range = RAW_DELETIONS.between(start.into_owned_bytes(), end.into_owned_bytes())?;
        self.delete_key_range(range).await
    }

    /// Deletes `start` and every raw key after it.
    ///
    /// # Errors
    /// As [`Client::delete_range`].
    pub async fn delete_from<S>(&self, start: impl IntoBytes<S>) -> Result<()> {
        let range = RAW_DELETIONS.starting_at(start.into_owned_bytes())?;
        self.delete_key_range(range).await
    }

    /// Deletes every raw key before `end`.
    ///
    /// # Errors
    /// As [`Client::delete_range`].
    pub async fn delete_before<E>(&self, end: impl IntoBytes<E>) -> Result<()> {
        let range = RAW_DELETIONS.ending_at(end.into_owned_bytes())?;
        self.delete_key_range(range).await
    }

    /// Deletes every raw key.
    ///
    /// # Errors
    /// As [`Client::delete_range`].
    pub async fn delete_all(&self) -> Result<()> {
        self.delete_key_range(KeyRange::default()).await
    }

    /// Deletes the raw keys of `range`, whose empty bounds are open. The caller must have checked
    /// that an open bound is intended.
    ///
    /// # Errors
    /// As [`Client::delete_range`].
    #[doc(hidden)]
    pub async fn delete_key_range(&self, range: KeyRange) -> Result<()> {
        let KeyRange { start, end } = range;
        check_range(&start, &end)?;
        let mut attempt = self.inner.write_retry_state("delete_range");
        let mut cursor = start.clone();
        while end.is_empty() || cursor < end {
            let make = |region: &Region, context| {
                Some(RequestCmd::RawDeleteRange(kvrpcpb::RawDeleteRangeRequest {
                    context: Some(context),
                    start_key: cursor.clone(),
                    end_key: lower_end(&end, &region.range.end),
                    cf: String::new(),
                }))
            };
            let lookup = RegionLookup::At(cursor.clone());
            match self.inner.send_with_retry(&mut attempt, &lookup, &make).await {
                Ok(Exchange::Response(StoreResponse::Done, route)) => {
                    if route.region.range.end.is_empty() {
                        break;
                    }
                    cursor = route.region.range.end.clone();
                }
                Ok(Exchange::Response(other, _)) => {
                    return Err(unexpected_response(&attempt, &other));
                }
                Ok(Exchange::Moved) => {}
                Ok(Exchange::TooLarge(_)) => unreachable!("only reads have oversized responses"),
                Err(error) if cursor == start => return Err(error),
                Err(error) => {
                    let cause = format!(
                        "deleted the keys below {}, then failed: {error}",
                        key::display(&cursor)
                    );
                    return Err(Error::Undetermined { operation: "delete_range", cause });
                }
            }
        }
        Ok(())
    }
}
