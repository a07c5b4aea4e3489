//! Renews the signature of an S3 request for a retry. Amazon accepts a signature for 15 minutes, and
//! temporary credentials may expire during an outage.

use std::sync::{Arc, OnceLock, Weak};

use object_store::CredentialProvider;
use object_store::aws::{AwsAuthorizer, AwsCredential, AwsCredentialProvider};
use object_store::client::HttpRequest;

type Credentials = dyn CredentialProvider<Credential = AwsCredential>;

/// Signs with a bucket's credentials. The reference is weak, because their provider may itself use
/// an HTTP client that holds this signer.
#[derive(Clone, Debug, Default)]
pub(crate) struct Signer(Arc<OnceLock<Weak<Credentials>>>);

impl Signer {
    pub(crate) fn set_credentials(&self, credentials: &AwsCredentialProvider) {
        self.0.get_or_init(|| Arc::downgrade(credentials));
    }

    /// Replaces the signature of `request`. Leaves an unsigned one, such as for credentials, as it is.
    pub(crate) async fn sign_again(&self, request: &mut HttpRequest) -> object_store::Result<()> {
        let header = |name: &str| Some(request.headers().get(name)?.to_str().ok()?.to_owned());
        // The session of an S3 Express bucket has credentials that only object_store knows.
        if header("x-amz-s3session-token").is_some() {
            return Ok(());
        }
        let signature = header("authorization").unwrap_or_default();
        let digest = header("x-amz-content-sha256").and_then(|text| decode_hex(&text));
        // The signature names its scope as `KEY/DATE/REGION/s3/aws4_request`.
        let scope = signature.split_once("/s3/aws4_request");
        let region = scope.and_then(|(before, _)| before.rsplit('/').next());
        let (Some(region), Some(provider)) = (region, self.0.get().and_then(Weak::upgrade)) else {
            return Ok(());
        };
        let credential = provider.get_credential().await?;
        AwsAuthorizer::new(&credential, "s3", region)
            .with_sign_payload(digest.is_some())
            .try_authorize(request, digest.as_deref())
    }
}

fn decode_hex(text: &str) -> Option<Vec<u8>> {
    let byte = |at: usize| u8::from_str_radix(text.get(at..at + 2)?, 16).ok();
    (0..text.len()).step_by(2).map(byte).collect()
}
