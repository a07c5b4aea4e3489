//! The flags that name a backup repository, and the display of the work on it.

use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use quorate_backup::bucket::BucketOptions;
use quorate_backup::observer::{Observer, Progress};
use quorate_backup::repository::{Repository, RepositoryOptions};
use reqwest::Url;

use crate::exit::CliResult;
use crate::kv::progress::FileProgress;
use crate::output;

/// The location and key of a repository.
#[derive(Clone, Debug, clap::Args)]
pub(super) struct RepositoryArgs {
    /// A directory, or s3://BUCKET/PREFIX (with AWS_ACCESS_KEY_ID, AWS_SECRET_ACCESS_KEY,
    /// AWS_REGION)
    #[arg(value_hint = clap::ValueHint::DirPath, value_parser = clap::builder::NonEmptyStringValueParser::new())]
    repository: String,
    /// The key of an encrypted repository, as from `openssl rand -hex 32`; a repository is
    /// encrypted if its first backup has this flag
    #[arg(long, value_name = "FILE", value_hint = clap::ValueHint::FilePath)]
    key_file: Option<PathBuf>,
    #[command(flatten)]
    bucket: BucketArgs,
}

/// The flags for a backup repository in an S3 bucket.
#[derive(Clone, Debug, clap::Args)]
struct BucketArgs {
    /// An S3-compatible server instead of Amazon's [default: AWS_ENDPOINT_URL_S3, else
    /// AWS_ENDPOINT_URL]
    #[arg(long, value_name = "URL")]
    s3_endpoint: Option<Url>,
    /// Without an access key, fetch the credentials of this instance or pod from the cloud provider
    #[arg(long)]
    s3_instance_credentials: bool,
    /// Seconds to retry a request while the server throttles or is down
    #[arg(long, value_name = "SECONDS", default_value_t = 60,
          value_parser = crate::duration::seconds::<u64>(0..=86_400))]
    s3_retry: u64,
}

impl RepositoryArgs {
    pub(super) fn options(&self) -> RepositoryOptions {
        let Self { repository, key_file, bucket } = self.clone();
        let BucketArgs { s3_endpoint, s3_instance_credentials, s3_retry } = bucket;
        let bucket = BucketOptions { s3_endpoint, s3_instance_credentials, s3_retry };
        RepositoryOptions { repository, key_file, bucket, observer: Arc::new(Stderr) }
    }

    /// Warns if root is about to write beside the stream of another user, such as the package's.
    pub(super) fn warn_of_other_owner(&self) {
        let dir = &self.repository;
        if let Ok(log) = Path::new(dir).join("log").metadata()
            && let owner @ 1.. = log.uid()
            && rustix::process::geteuid().is_root()
        {
            output::note(&format!(
                "warning: the backup stream of user {owner} cannot use files that root writes: run \
                 `chown -R {owner} {dir}` afterwards, and this command as that user in future"
            ));
        }
    }

    /// Opens an existing repository, and checks the key.
    pub(super) async fn open(&self) -> CliResult<Repository> {
        Ok(self.options().open().await?)
    }
}

/// Shows notes and progress on stderr.
#[derive(Debug)]
struct Stderr;

impl Observer for Stderr {
    fn note(&self, text: &str) {
        output::note(text);
    }

    fn progress(&self, phase: &'static str, total: Option<u64>) -> Box<dyn Progress> {
        Box::new(FileProgress::new(phase, total))
    }
}

impl Progress for FileProgress {
    fn skip(&mut self, position: u64) {
        FileProgress::skip(self, position);
    }

    fn advance(&mut self, keys: u64, position: u64) {
        FileProgress::advance(self, keys, position);
    }
}
