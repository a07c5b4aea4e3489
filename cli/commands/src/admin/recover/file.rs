//! The recovery plan file: a format header line, a checksum, and the protobuf message.

use std::fs::{self, File};
use std::io::{self, Read as _};
use std::path::Path;

use prost::Message as _;
use quorate_engine::write_durably;
use quorate_proto::tikv_checksum::crc64;
use quorate_proto::wire::recovery::RecoveryPlan;

use crate::exit::{CliFailure, CliResult};

const HEADER: &[u8] = b"quorate recovery plan 1\n";

/// Writes the plan. Overwrites an existing plan, but no other non-empty file.
pub(super) fn write(path: &Path, plan: &RecoveryPlan) -> CliResult {
    let shown = path.display();
    let has_content = fs::metadata(path).is_ok_and(|found| found.len() > 0);
    if has_content && !body(path).is_ok_and(|body| body.is_some()) {
        return Err(CliFailure::error(format!(
            "{shown} exists and is not a plan: use another path"
        )));
    }
    let message = plan.encode_to_vec();
    let bytes = [HEADER, &crc64(&[&message]).to_be_bytes(), &message].concat();
    // A pipe or a device is written to, and a symbolic link is followed.
    let written = if fs::metadata(path).is_ok_and(|found| !found.is_file()) {
        fs::write(path, bytes)
    } else {
        write_durably(&path.canonicalize().unwrap_or_else(|_| path.to_owned()), &bytes)
    };
    written.map_err(|error| CliFailure::error(format!("{shown} cannot be written: {error}")))
}

pub(super) fn read(path: &Path) -> CliResult<RecoveryPlan> {
    let refused = |why: &str| {
        CliFailure::error(format!("{} {why}: `quorate recover plan` writes a plan", path.display()))
    };
    let body = body(path).map_err(|error| refused(&format!("cannot be read ({error})")))?;
    let body = body.ok_or_else(|| refused("is not a plan"))?;
    body.split_first_chunk()
        .filter(|(sum, message)| u64::from_be_bytes(**sum) == crc64(&[message]))
        .and_then(|(_, message)| RecoveryPlan::decode(message).ok())
        .ok_or_else(|| refused("is a damaged plan"))
}

/// Returns the bytes after the header, or `None` if the header is missing.
fn body(path: &Path) -> io::Result<Option<Vec<u8>>> {
    let (mut file, mut header, mut body) = (File::open(path)?, Vec::new(), Vec::new());
    (&file).take(HEADER.len() as u64).read_to_end(&mut header)?;
    if header != HEADER {
        return Ok(None);
    }
    file.read_to_end(&mut body)?;
    Ok(Some(body))
}
