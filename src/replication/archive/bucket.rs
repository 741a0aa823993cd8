//! A bucket of an S3-compatible store, as the environment describes it, and the request that `object_store` lacks.

use super::failure::{Failure, Kind, root_cause};
use super::http::{Http, elements, is_yes, text_of};
use futures_util::TryFutureExt;
use futures_util::future::BoxFuture;
use haypile_io::tls::cryptography;
use hyper::Method;
use object_store::aws::{AmazonS3, AmazonS3Builder, AmazonS3ConfigKey, AwsCredential, AwsCredentialProvider};
use object_store::path::Path as Name;
use object_store::signer::{SignedUrlOptions, Signer};
use object_store::{CredentialProvider, RetryConfig};
use serde::{Deserialize, Serialize};
use std::error::Error;
use std::sync::Arc;
use std::time::Duration;

const SIGNATURE_LASTS: Duration = Duration::from_secs(900);

pub struct Bucket {
    pub store: AmazonS3,
    /// The same store, configured to remove each object with a request of its own.
    pub without_bulk_delete: AmazonS3,
    http: Http,
    is_anonymous: bool,
}

/// A multipart upload that was begun.
#[derive(Debug, Serialize, Deserialize)]
pub struct Upload {
    pub key: String,
    pub upload_id: String,
}

impl Bucket {
    /// Sends nothing yet.
    pub fn new(name: &str) -> Result<Bucket, Box<dyn Error>> {
        // An error says that TLS has its cryptography already.
        let _one_is_enough = cryptography().install_default();
        let once = RetryConfig { max_retries: 0, ..RetryConfig::default() };
        let builder = AmazonS3Builder::from_env().with_bucket_name(name).with_retry(once);
        let value = |key| builder.get_config_value(&key);
        check_text(name, &value)?;
        let http = Http::new(|key| value(AmazonS3ConfigKey::Client(key)))?;
        let is_anonymous = is_yes(value(AmazonS3ConfigKey::SkipSignature));
        let asking = builder.clone().with_http_connector(http.for_credentials.clone()).build()?;
        let credentials = Arc::new(Credentials(asking.credentials().clone()));
        let builder = builder.with_credentials(credentials).with_http_connector(http.clone());
        let without_bulk_delete = builder.clone().with_disable_bulk_delete(true).build()?;
        Ok(Bucket { store: builder.build()?, without_bulk_delete, http, is_anonymous })
    }

    /// The unfinished uploads whose keys begin like this: the first thousand.
    pub async fn uploads(&self, prefix: &str) -> Result<Vec<Upload>, Failure> {
        if self.is_anonymous {
            return Err(Failure::new(Kind::Unsupported, "there are no credentials"));
        }
        let query = SignedUrlOptions::new().with_query([("prefix", prefix), ("uploads", "")]);
        let url = self.store.signed_url_opts(Method::GET, &Name::default(), SIGNATURE_LASTS, &query).await;
        let body = self.http.get(url.map_err(|error| Failure::of(&error, Kind::Refused))?).await?;
        let body = String::from_utf8_lossy(&body);
        if !body.contains("ListMultipartUploadsResult") {
            return Err(Failure::new(Kind::Unsupported, "the store's answer is no list of uploads"));
        }
        let upload = |xml| Upload { key: text_of(xml, "Key"), upload_id: text_of(xml, "UploadId") };
        // Without an id, the request that aborts one would remove the object.
        let is_wanted = |of: &Upload| of.key.starts_with(prefix) && !of.upload_id.is_empty();
        Ok(elements(&body, "Upload").map(upload).filter(is_wanted).collect())
    }
}

/// The library panics at what it cannot put into an address or a header.
fn check_text(bucket: &str, value: &dyn Fn(AmazonS3ConfigKey) -> Option<String>) -> Result<(), String> {
    if bucket.is_empty()
        || !bucket.bytes().all(|byte| byte.is_ascii_alphanumeric() || b".-_:".contains(&byte))
    {
        return Err(format!("{bucket:?} is no name of a bucket"));
    }
    use AmazonS3ConfigKey::{AccessKeyId, Endpoint, MetadataEndpoint, Region, S3Endpoint, Token};
    for key in [AccessKeyId, Token, Region, Endpoint, S3Endpoint, MetadataEndpoint] {
        let Some(text) = value(key) else { continue };
        let variable = key.as_ref().to_uppercase();
        if text.contains(char::is_control) || key == Region && text.contains(' ') {
            return Err(format!("{variable} has a line break, a blank or the like in it"));
        }
        let is_url = reqwest::Url::parse(&text).is_ok_and(|url| ["http", "https"].contains(&url.scheme()));
        if [Endpoint, S3Endpoint, MetadataEndpoint].contains(&key)
            && !(is_url && text.parse::<hyper::Uri>().is_ok())
        {
            return Err(format!("{variable} is no address such as https://HOST:PORT"));
        }
    }
    Ok(())
}

/// Tells a failure to get credentials from a failure of the store.
#[derive(Debug)]
struct Credentials(AwsCredentialProvider);

impl CredentialProvider for Credentials {
    type Credential = AwsCredential;

    fn get_credential<'s: 'f, 'f>(&'s self) -> BoxFuture<'f, object_store::Result<Arc<AwsCredential>>> {
        Box::pin(self.0.get_credential().map_err(|error| {
            let why = format!(
                "there are no credentials: AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY are not set, and asking for \
                 those of the machine, container or role has failed: {}",
                root_cause(&error).replace(char::is_control, " ").trim_end()
            );
            object_store::Error::Generic { store: "S3", source: Box::new(Failure::new(Kind::Unreachable, why)) }
        }))
    }
}
