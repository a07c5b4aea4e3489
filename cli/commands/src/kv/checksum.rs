//! `quorate kv checksum`. The checksum depends only on the pairs, not on whether they are stored as
//! raw or as transactional keys.

use quorate_client::{Checksum, ReadFrom};
use serde_json::json;

use super::progress::FileProgress;
use super::range::{RangeArgs, RangeReader};
use super::view::ViewArgs;
use super::{LazyClient, emit_result, wildcard, with_snapshot, wrong_kind};
use crate::exit::CliResult;
use crate::output::{self, Table};

/// Computes the checksum of a range.
#[derive(Clone, Debug, clap::Args)]
pub(super) struct ChecksumArgs {
    #[command(flatten)]
    range: RangeArgs,
    #[command(flatten)]
    view: ViewArgs,
    #[command(flatten)]
    output_args: output::OutputArgs,
}

/// Runs the command.
pub(super) async fn checksum(args: ChecksumArgs, cluster: &LazyClient) -> CliResult {
    let range = args.range.non_empty_range()?;
    let format = args.output_args.format();
    wildcard::check_prefix(cluster, args.view, args.range.prefix.as_deref()).await?;
    let view = args.view.open(cluster.client().await?, ReadFrom::Leader).await?;
    let sum = match view.timestamp() {
        None => view.client.checksum(range.clone()).await?,
        // Stores compute checksums only for raw keys.
        Some(_) => RangeReader::with(&view, range.clone(), false, sum_pages).await?,
    };
    wrong_kind::check_listing(&view.client, args.view.keys, &range, &[], sum.keys == 0).await?;
    let mut table = Table::new(&["hash", "keys", "bytes"]);
    table.push(vec![json!(format!("{:032x}", sum.hash)), json!(sum.keys), json!(sum.bytes)]);
    let mut document = with_snapshot(table.to_json()[0].take(), view.timestamp());
    document["crc64"] = json!(format!("{:016x}", sum.crc64));
    emit_result(format, table.render(format).trim_end(), &document)
}

async fn sum_pages(reader: &mut RangeReader<'_>) -> CliResult<Checksum> {
    let mut sum = Checksum::default();
    let mut progress = FileProgress::new("checksum", None);
    while reader.rest.is_some() {
        let page = reader.next(usize::MAX).await?;
        page.iter().for_each(|(key, value)| sum += Checksum::of(key, value));
        progress.advance(page.len() as u64, sum.bytes);
    }
    Ok(sum)
}
