//! The flags that name a backup repository, and the display of the work on it.

use std::fs::{self, File};
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use quorate_backup::bucket::BucketOptions;
use quorate_backup::observer::{Observer, Progress};
use quorate_backup::repository::{Repository, RepositoryOptions};
use reqwest::Url;

use crate::exit::{CliFailure, CliResult};
use crate::kv::progress::FileProgress;
use crate::{local_path, output};

/// The default of `--s3-retry`, in seconds.
const S3_RETRY: u64 = 60;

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
    /// Seconds to retry a request while the server throttles or is down [default: 60]
    #[arg(long, value_name = "SECONDS", value_parser = crate::duration::seconds::<u64>(0..=86_400))]
    s3_retry: Option<u64>,
}

impl RepositoryArgs {
    /// Fails if the name would denote a directory, but was meant as something else.
    pub(super) fn options(&self) -> CliResult<RepositoryOptions> {
        let Self { repository, key_file, bucket } = self.clone();
        let BucketArgs { s3_endpoint, s3_instance_credentials, s3_retry } = bucket;
        if !repository.contains("://") {
            local_path::check(repository.as_ref()).map_err(|why| {
                CliFailure::error(format!("{why}; a bucket is written s3://BUCKET/PREFIX"))
            })?;
            if s3_endpoint.is_some() || s3_instance_credentials || s3_retry.is_some() {
                return Err(CliFailure::error(format!(
                    "`{repository}` names a local directory, but a flag such as --s3-endpoint is \
                     for a bucket: write s3://BUCKET/PREFIX, or omit those flags"
                )));
            }
            if repository == "-" {
                return Err(CliFailure::error(
                    "a backup repository cannot be a pipe: name a directory or s3://BUCKET/PREFIX",
                ));
            }
        }
        let s3_retry = s3_retry.unwrap_or(S3_RETRY);
        let bucket = BucketOptions { s3_endpoint, s3_instance_credentials, s3_retry };
        Ok(RepositoryOptions { repository, key_file, bucket, observer: Arc::new(Stderr) })
    }

    /// Fails if root is about to write beside the stream of another user, such as the package's.
    /// That stream could not use the new files and directories.
    pub(super) fn refuse_other_owner(&self) -> CliResult {
        let dir = Path::new(&self.repository);
        let log = ["log", "encrypted/log"].iter().find_map(|log| dir.join(log).metadata().ok());
        if let Some(owner @ 1..) = log.map(|log| log.uid())
            && rustix::process::geteuid().is_root()
            && owner_of_new_files(dir).is_some_and(|new_owner| new_owner != owner)
        {
            return Err(CliFailure::error(format!(
                "the backup stream of user {owner} could not use files that root writes: run this \
                 command with `sudo -u '#{owner}'`, or if that stream has ended for good, first \
                 run `chown -R root {}`",
                dir.display()
            )));
        }
        Ok(())
    }

    /// Opens an existing repository, and checks the key.
    pub(super) async fn open(&self) -> CliResult<Repository> {
        Ok(self.options()?.open().await?)
    }
}

/// Creates a file in `dir` to see who owns it. Network file systems can map root to another user.
fn owner_of_new_files(dir: &Path) -> Option<u32> {
    let path = dir.join(format!(".owner-{}", std::process::id()));
    let metadata = File::create_new(&path).ok()?.metadata();
    let _ = fs::remove_file(path);
    Some(metadata.ok()?.uid())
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
