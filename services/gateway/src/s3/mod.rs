//! The S3 operations, as an implementation of the trait `s3s::S3`. All others get 501.

mod buckets;
mod description;
mod listing;
mod media_types;
mod multipart;
mod read;
mod receive;
mod write;

use std::borrow::Cow;
use std::sync::{Arc, Weak};

use fs_client::{Client, ConnectOptions};
use hyper::{HeaderMap, Uri};
use s3s::dto::*;
use s3s::{S3, S3Request, S3Response, S3Result, TrailingHeaders};
use tokio::sync::Semaphore;

use crate::error::{Result, refuse};
use crate::keys::Key;
use crate::store::buckets::{Exports, Store, View};
use crate::store::memory::Memory;
use crate::store::tenants::Stores;

pub use description::CONTENT_HEADERS;
pub use receive::Backlog;

tokio::task_local! {
    /// Lives as long as the client of this task's request waits for the response.
    pub static CALLER: Weak<()>;
}

/// Lets other requests run, and fails if the client has disconnected. Call it during long work that has changed nothing
/// yet.
async fn give_way() -> Result {
    tokio::task::yield_now().await;
    if CALLER.try_with(|caller| caller.strong_count() == 0).unwrap_or(false) {
        refuse!(RequestTimeout, "the client has closed its connection");
    }
    Ok(())
}

/// A request extension with the parts that `http::lenient` has kept from the parser of `s3s`. They are put back into
/// the request before its operation runs.
#[derive(Clone)]
pub struct Withheld {
    /// The URI as the client sent it.
    pub uri: Uri,
    /// The headers that `s3s` would have refused.
    pub headers: HeaderMap,
    pub trailers: Option<TrailingHeaders>,
}

#[derive(Clone)]
pub struct Api {
    stores: Arc<Stores>,
    /// One permit for each large download under way.
    downloads: Arc<Semaphore>,
}

/// What an operation gives to `s3s`.
type Answer<T> = Result<S3Response<T>>;

fn answer<T>(output: T) -> Answer<T> {
    Ok(S3Response::new(output))
}

impl Api {
    pub fn new(stores: Arc<Stores>) -> Api {
        Api {
            stores,
            downloads: Arc::new(Semaphore::new(read::DOWNLOADS_MAX)),
        }
    }

    /// The file system as the request's access key may use it. `is_read`: the request changes nothing.
    async fn view(&self, key: Option<&Arc<Key>>, is_read: bool) -> Result<View> {
        let Some(key) = key else { refuse!(AccessDenied) };
        Ok(self.stores.of(key).await?.view(key.clone(), is_read))
    }
}

/// The operations for a caller in the same process, such as the simulator. In place of a signature, each request has an
/// `Arc<Key>` among its extensions.
pub async fn without_http(
    client: Client,
    exports: Exports,
    tenant_clients: ConnectOptions,
    memory: Memory,
) -> cluster::error::Result<Arc<dyn S3>> {
    let store = Arc::new(Store::open(client, exports, false).await?);
    Ok(Arc::new(Api::new(Arc::new(Stores::new(store, tenant_clients, memory)))))
}

/// Implements `S3` by calling `module::name(view, request)` for each operation. A name after the input type is a field
/// of `Api`, which is passed as a further argument.
macro_rules! operations {
    ($($module:ident::$name:ident($input:ty $(, $state:ident)?) -> $output:ty;)*) => {
        /// True if the gateway has the operation with this name, such as `PutObject`.
        pub fn is_implemented(operation: &str) -> bool {
            [$(stringify!($input)),*].iter().any(|input| input.strip_suffix("Input") == Some(operation))
        }

        #[async_trait::async_trait]
        impl S3 for Api {
            $(async fn $name(&self, mut request: S3Request<$input>) -> S3Result<S3Response<$output>> {
                if let Some(Withheld { uri, headers, trailers }) = request.extensions.remove() {
                    request.headers.extend(headers);
                    (request.uri, request.trailing_headers) = (uri, trailers);
                }
                let view = self.view(request.extensions.get(), request.method.is_safe()).await?;
                Ok($module::$name(view, request $(, &self.$state)?).await?)
            })*
        }
    };
}

operations! {
    buckets::create_bucket(CreateBucketInput) -> CreateBucketOutput;
    buckets::delete_bucket(DeleteBucketInput) -> DeleteBucketOutput;
    buckets::delete_bucket_cors(DeleteBucketCorsInput) -> DeleteBucketCorsOutput;
    buckets::delete_bucket_tagging(DeleteBucketTaggingInput) -> DeleteBucketTaggingOutput;
    buckets::get_bucket_acl(GetBucketAclInput) -> GetBucketAclOutput;
    buckets::get_bucket_cors(GetBucketCorsInput) -> GetBucketCorsOutput;
    buckets::get_bucket_location(GetBucketLocationInput) -> GetBucketLocationOutput;
    buckets::get_bucket_tagging(GetBucketTaggingInput) -> GetBucketTaggingOutput;
    buckets::get_bucket_versioning(GetBucketVersioningInput) -> GetBucketVersioningOutput;
    buckets::head_bucket(HeadBucketInput) -> HeadBucketOutput;
    buckets::list_buckets(ListBucketsInput) -> ListBucketsOutput;
    buckets::put_bucket_acl(PutBucketAclInput) -> PutBucketAclOutput;
    buckets::put_bucket_cors(PutBucketCorsInput) -> PutBucketCorsOutput;
    buckets::put_bucket_tagging(PutBucketTaggingInput) -> PutBucketTaggingOutput;
    description::delete_object_tagging(DeleteObjectTaggingInput) -> DeleteObjectTaggingOutput;
    description::get_object_acl(GetObjectAclInput) -> GetObjectAclOutput;
    description::get_object_attributes(GetObjectAttributesInput) -> GetObjectAttributesOutput;
    description::get_object_tagging(GetObjectTaggingInput) -> GetObjectTaggingOutput;
    description::put_object_acl(PutObjectAclInput) -> PutObjectAclOutput;
    description::put_object_tagging(PutObjectTaggingInput) -> PutObjectTaggingOutput;
    listing::list_multipart_uploads(ListMultipartUploadsInput) -> ListMultipartUploadsOutput;
    listing::list_object_versions(ListObjectVersionsInput) -> ListObjectVersionsOutput;
    listing::list_objects(ListObjectsInput) -> ListObjectsOutput;
    listing::list_objects_v2(ListObjectsV2Input) -> ListObjectsV2Output;
    listing::list_parts(ListPartsInput) -> ListPartsOutput;
    multipart::abort_multipart_upload(AbortMultipartUploadInput) -> AbortMultipartUploadOutput;
    multipart::complete_multipart_upload(CompleteMultipartUploadInput) -> CompleteMultipartUploadOutput;
    multipart::create_multipart_upload(CreateMultipartUploadInput) -> CreateMultipartUploadOutput;
    multipart::upload_part(UploadPartInput) -> UploadPartOutput;
    multipart::upload_part_copy(UploadPartCopyInput) -> UploadPartCopyOutput;
    read::get_object(GetObjectInput, downloads) -> GetObjectOutput;
    read::head_object(HeadObjectInput) -> HeadObjectOutput;
    write::copy_object(CopyObjectInput) -> CopyObjectOutput;
    write::delete_object(DeleteObjectInput) -> DeleteObjectOutput;
    write::delete_objects(DeleteObjectsInput) -> DeleteObjectsOutput;
    write::put_object(PutObjectInput) -> PutObjectOutput;
}

pub fn parameters(uri: &Uri) -> impl Iterator<Item = (Cow<'_, str>, Cow<'_, str>)> {
    url::form_urlencoded::parse(uri.query().unwrap_or_default().as_bytes())
}

pub fn parameter<'a>(uri: &'a Uri, name: &str) -> Option<Cow<'a, str>> {
    parameters(uri).find(|(found, _)| found == name).map(|(_, value)| value)
}

/// The id of an object's only version.
const VERSION: &str = "null";

pub fn check_version(version: Option<&str>) -> Result {
    if version.is_some_and(|version| version != VERSION) {
        refuse!(
            NotImplemented,
            "objects have no versions: export a snapshot as a bucket to read an older state"
        );
    }
    Ok(())
}

/// Every key sees itself as the owner of all that it can reach.
fn owner(view: &View) -> Option<Owner> {
    Some(Owner {
        id: Some(view.key.name.clone()),
        display_name: Some(view.key.name.clone()),
    })
}
