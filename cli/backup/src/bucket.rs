//! Builds an S3 client from options and `AWS_*` variables, with the same precedence as the AWS CLI.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use object_store::aws::{AmazonS3Builder, AmazonS3ConfigKey, Checksum};
use object_store::{
    Certificate, ClientOptions, ObjectStore, RetryConfig, path::Path, prefix::PrefixStore,
};
use quorate_proto::tls::read_certificates;
use reqwest::Url;

use crate::http::{self, BucketConnector};
use crate::observer::Observer;
use crate::signer::Signer;

/// How to reach a backup repository in an S3 bucket.
#[derive(Clone, Debug, Default)]
pub struct BucketOptions {
    /// An S3-compatible server. Overrides `AWS_ENDPOINT_URL_S3` and `AWS_ENDPOINT_URL`.
    pub s3_endpoint: Option<Url>,
    /// Whether to fetch credentials from the cloud provider if there is no access key.
    pub s3_instance_credentials: bool,
    /// Seconds to retry a request after its first failure.
    pub s3_retry: u64,
}

/// The client of a bucket.
pub(crate) struct Bucket {
    pub(crate) store: Arc<dyn ObjectStore>,
    /// Whether deletions use `DeleteObjects`, which some servers lack.
    pub(crate) deletes_in_bulk: bool,
}

impl BucketOptions {
    /// Opens `BUCKET/PREFIX` without sending a request.
    pub(crate) fn open(
        &self,
        address: &str,
        observer: Arc<dyn Observer>,
    ) -> Result<Bucket, String> {
        let (bucket, prefix) = address.split_once('/').unwrap_or((address, ""));
        if bucket.is_empty() || !is_host_name(bucket) {
            return Err("invalid bucket name; write s3://BUCKET/PREFIX".to_owned());
        }
        let prefix = Path::parse(prefix).map_err(|error| error.to_string())?;
        let variables = std::env::vars_os().filter_map(|(name, value)| {
            Some((name.into_string().ok()?, value.into_string().ok()?))
        });
        let builder = self.configure(variables)?.with_bucket_name(bucket);
        // These are object_store's words for false. It rejects a value that is no boolean.
        let deletes_in_bulk = builder
            .get_config_value(&AmazonS3ConfigKey::DisableBulkDelete)
            .is_none_or(|it| ["0", "false", "off", "no", "n"].contains(&&*it.to_lowercase()));
        // Fails harmlessly if a TLS crypto provider is already installed.
        #[allow(deprecated, reason = "reqwest uses the process-wide crypto provider")]
        let _ = rustls::crypto::ring::default_provider().install_default();
        let (signer, retry_for) = (Signer::default(), Duration::from_secs(self.s3_retry));
        let store = builder
            .with_retry(RetryConfig { max_retries: 0, ..RetryConfig::default() })
            .with_http_connector(BucketConnector { observer, signer: signer.clone(), retry_for })
            .build()
            .map_err(|error| http::describe(&error))?;
        signer.set_credentials(store.credentials());
        Ok(Bucket { store: Arc::new(PrefixStore::new(store, prefix)), deletes_in_bulk })
    }

    /// Applies the options and the environment `variables`. An empty variable counts as unset.
    fn configure(
        &self,
        variables: impl IntoIterator<Item = (String, String)>,
    ) -> Result<AmazonS3Builder, String> {
        use AmazonS3ConfigKey::{AccessKeyId, Region, S3Endpoint, SecretAccessKey, Token};

        let mut variables: BTreeMap<_, _> = variables.into_iter().collect();
        variables.retain(|name, value| name.starts_with("AWS_") && !value.is_empty());
        let options = client_options(variables.get("AWS_CA_BUNDLE"))?;
        let mut builder = AmazonS3Builder::new().with_client_options(options);
        // A bucket with Object Lock rejects a PUT without a checksum.
        let checksums = variables.get("AWS_REQUEST_CHECKSUM_CALCULATION");
        if !checksums.is_some_and(|when| when.eq_ignore_ascii_case("when_required")) {
            builder = builder.with_checksum_algorithm(Checksum::SHA256);
        }
        for (name, value) in &variables {
            if let Ok(key) = name.to_ascii_lowercase().parse() {
                builder = builder.with_config(key, value);
            }
        }
        let given = [AccessKeyId, SecretAccessKey, Token, Region]
            .map(|key| builder.get_config_value(&key).unwrap_or_default());
        // Otherwise the library would silently query the cloud's metadata endpoint.
        if given[..2].iter().any(String::is_empty) && !self.s3_instance_credentials {
            return Err(
                "no credentials; set AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY, or pass \
                        --s3-instance-credentials"
                    .to_owned(),
            );
        }
        // These values are sent in HTTP headers.
        if !given.concat().bytes().all(|byte| byte.is_ascii_graphic()) {
            return Err(
                "the credentials or the region contain whitespace or invalid characters".into()
            );
        }
        match self.endpoint(&variables)? {
            Some(url) => Ok(builder
                .with_config(S3Endpoint, url.as_str())
                .with_allow_http(url.scheme() == "http")),
            None if is_host_name(&given[3]) => Ok(builder),
            None => Err(format!("{:?} is not an AWS region", given[3])),
        }
    }

    /// Returns the server's URL; `None` for Amazon S3.
    fn endpoint(&self, variables: &BTreeMap<String, String>) -> Result<Option<Url>, String> {
        let flag = self.s3_endpoint.as_ref().map(|url| ("--s3-endpoint", url.as_str()));
        let variable = |name: &'static str| Some((name, variables.get(name)?.as_str()));
        let given = flag.or(variable("AWS_ENDPOINT_URL_S3")).or(variable("AWS_ENDPOINT_URL"));
        let Some((source, text)) = given else { return Ok(None) };
        match Url::parse(text) {
            Ok(url) if ["http", "https"].contains(&url.scheme()) => Ok(Some(url)),
            Ok(_) | Err(_) => {
                Err(format!("{source} must be a URL that begins with https:// or http://"))
            }
        }
    }
}

/// Returns HTTP options that trust the CA certificates in the file `bundle` and the system's.
fn client_options(bundle: Option<&String>) -> Result<ClientOptions, String> {
    let mut options = ClientOptions::new().with_timeout_disabled();
    let Some(bundle) = bundle else { return Ok(options) };
    let unusable = |error: &dyn std::fmt::Display| format!("AWS_CA_BUNDLE: {error}");
    for (der, _) in read_certificates(bundle.as_ref()).map_err(|error| unusable(&error))? {
        let certificate = Certificate::from_der(&der).map_err(|error| unusable(&error))?;
        options = options.with_root_certificate(certificate);
    }
    Ok(options)
}

fn is_host_name(text: &str) -> bool {
    text.chars().all(|c| c.is_ascii_alphanumeric() || "-._".contains(c))
}

#[cfg(test)]
mod tests {
    use AmazonS3ConfigKey::{AccessKeyId, Checksum, Region, S3Endpoint, Token};

    use super::*;

    const KEYS: &str = "AWS_ACCESS_KEY_ID=id AWS_SECRET_ACCESS_KEY=secret";

    /// Returns one setting for variables written as `NAME=VALUE …`. No client is built.
    fn setting(
        args: &BucketOptions,
        variables: &str,
        key: AmazonS3ConfigKey,
    ) -> Result<Option<String>, String> {
        let pairs = variables.split(' ').map(|pair| pair.split_once('=').unwrap());
        let builder = args.configure(pairs.map(|(name, value)| (name.into(), value.into())))?;
        Ok(builder.get_config_value(&key))
    }

    #[test]
    fn empty_variables_count_as_unset() {
        let args = BucketOptions::default();
        let empty = "AWS_REGION= AWS_SESSION_TOKEN= AWS_ENDPOINT_URL= AWS_CA_BUNDLE=";
        let variables = format!("{KEYS} {empty} AWS_DEFAULT_REGION=eu-west-1");
        assert_eq!(setting(&args, &variables, Region).unwrap().unwrap(), "eu-west-1");
        assert_eq!(setting(&args, &variables, Token), Ok(None));
        assert_eq!(setting(&args, &variables, S3Endpoint), Ok(None));
        let no_keys = "AWS_ACCESS_KEY_ID= AWS_SECRET_ACCESS_KEY=";
        assert!(setting(&args, no_keys, AccessKeyId).unwrap_err().contains("no credentials"));
        let instance = BucketOptions { s3_instance_credentials: true, ..args };
        assert_eq!(setting(&instance, no_keys, AccessKeyId), Ok(None));
    }

    #[test]
    fn the_most_specific_endpoint_wins() {
        let endpoint = |flag: Option<&str>, variables: &str| {
            let s3_endpoint = flag.map(|url| url.parse().unwrap());
            let args = BucketOptions { s3_endpoint, ..BucketOptions::default() };
            setting(&args, &format!("{KEYS} {variables}"), S3Endpoint).map(Option::unwrap)
        };
        let general = "AWS_ENDPOINT_URL=http://127.0.0.1:1";
        let both = format!("{general} AWS_ENDPOINT_URL_S3=http://127.0.0.1:2");
        assert_eq!(endpoint(None, general).unwrap(), "http://127.0.0.1:1/");
        assert_eq!(endpoint(None, &both).unwrap(), "http://127.0.0.1:2/");
        assert_eq!(endpoint(Some("http://127.0.0.1:3"), &both).unwrap(), "http://127.0.0.1:3/");
        let bare = endpoint(None, "AWS_ENDPOINT_URL_S3=localhost:9000").unwrap_err();
        assert!(bare.starts_with("AWS_ENDPOINT_URL_S3 must be a URL"), "{bare}");
    }

    #[test]
    fn checksums_are_sent_unless_they_are_turned_off() {
        let args = BucketOptions::default();
        assert!(setting(&args, KEYS, Checksum).unwrap().is_some());
        let off = format!("{KEYS} AWS_REQUEST_CHECKSUM_CALCULATION=when_required");
        assert_eq!(setting(&args, &off, Checksum), Ok(None));
    }
}
