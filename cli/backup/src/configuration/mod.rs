//! Backs up a cluster's *configuration*: its grants, passwords, quotas, placement rules and
//! settings (`docs/design/feeds.md#configuration`).
//!
//! A manifest holds the configuration at the start of its backup. A stream records its changes in
//! the change [`log`], and [`restore`] sets it in an empty cluster.
//!
//! Invariant: the hashes of passwords are requested only for an encrypted repository.

pub(crate) mod log;
pub(crate) mod restore;
#[cfg(test)]
mod tests;

use base64::prelude::{BASE64_STANDARD, Engine as _};
use prost::Message as _;
use quorate_client::Client;
use quorate_proto::version::{Feature, allows};
use quorate_proto::wire::placement::{
    ConfigurationRequest, ConfigurationResponse, SavedConfiguration,
};
use serde::{Deserialize, Serialize};

use crate::error::{BackupResult, with_required_role};
use crate::repository::Repository;

/// Names the parts of a configuration in a message.
const PARTS: &str = "roles, passwords, quotas, placement rules and settings";

/// A configuration in a manifest, where it is protobuf in base64.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(into = "String", try_from = "String")]
pub(crate) struct ManifestConfiguration(pub(crate) SavedConfiguration);

impl Eq for ManifestConfiguration {}

impl From<ManifestConfiguration> for String {
    fn from(configuration: ManifestConfiguration) -> Self {
        BASE64_STANDARD.encode(configuration.0.encode_to_vec())
    }
}

impl TryFrom<String> for ManifestConfiguration {
    type Error = String;

    fn try_from(text: String) -> Result<Self, String> {
        let bytes = BASE64_STANDARD.decode(text).map_err(|error| error.to_string())?;
        SavedConfiguration::decode(&*bytes).map(Self).map_err(|error| error.to_string())
    }
}

/// Returns whether the files of a cluster at this version get formats that older releases refuse.
/// Until then, a cluster can return to such a release, which ignores the configuration.
pub(crate) fn excludes_older_releases(cluster_version: u32) -> bool {
    allows(cluster_version, Feature::ConfigurationInBackups)
}

/// Returns the configuration for a manifest, or `None` if placement runs 0.1.8, which has none.
pub(crate) async fn read(
    client: &Client,
    repository: &Repository,
) -> BackupResult<Option<ManifestConfiguration>> {
    let Some(response) = request(client, repository, None).await? else {
        repository.note(&format!(
            "warning: this backup will lack the {PARTS}, because placement runs an older release: \
             take another one after the upgrade"
        ));
        return Ok(None);
    };
    Ok(response.configuration.map(ManifestConfiguration))
}

async fn request(
    client: &Client,
    repository: &Repository,
    known_checksum: Option<u64>,
) -> BackupResult<Option<ConfigurationResponse>> {
    let request = ConfigurationRequest { with_hashes: repository.is_encrypted(), known_checksum };
    client.placement().configuration(request).await.map_err(with_required_role)
}
