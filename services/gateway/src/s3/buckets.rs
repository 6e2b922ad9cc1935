//! The operations on buckets.

use s3s::S3Request;
use s3s::dto::*;

use super::description::{check_private, private_grants};
use super::{Answer, answer, owner};
use crate::cors::{self, Rule};
use crate::error::refuse;
use crate::store::buckets::View;
use crate::store::object::timestamp;

/// Signatures for any region are accepted. Clients that ask get S3's default.
const REGION: &str = "us-east-1";

pub async fn create_bucket(view: View, request: S3Request<CreateBucketInput>) -> Answer<CreateBucketOutput> {
    view.create_bucket(&request.input.bucket).await?;
    answer(CreateBucketOutput { location: Some(format!("/{}", request.input.bucket)) })
}

pub async fn delete_bucket(view: View, request: S3Request<DeleteBucketInput>) -> Answer<DeleteBucketOutput> {
    view.bucket(&request.input.bucket).await?.delete_itself().await?;
    answer(DeleteBucketOutput::default())
}

pub async fn head_bucket(view: View, request: S3Request<HeadBucketInput>) -> Answer<HeadBucketOutput> {
    view.bucket(&request.input.bucket).await?;
    answer(HeadBucketOutput { bucket_region: Some(REGION.into()), ..Default::default() })
}

pub async fn get_bucket_location(
    view: View,
    request: S3Request<GetBucketLocationInput>,
) -> Answer<GetBucketLocationOutput> {
    view.bucket(&request.input.bucket).await?;
    answer(GetBucketLocationOutput::default())
}

pub async fn get_bucket_versioning(
    view: View,
    request: S3Request<GetBucketVersioningInput>,
) -> Answer<GetBucketVersioningOutput> {
    view.bucket(&request.input.bucket).await?;
    answer(GetBucketVersioningOutput::default())
}

pub async fn get_bucket_acl(view: View, request: S3Request<GetBucketAclInput>) -> Answer<GetBucketAclOutput> {
    view.bucket(&request.input.bucket).await?;
    answer(GetBucketAclOutput { grants: private_grants(&view), owner: owner(&view) })
}

pub async fn put_bucket_acl(view: View, request: S3Request<PutBucketAclInput>) -> Answer<PutBucketAclOutput> {
    view.bucket(&request.input.bucket).await?;
    check_private(&view, request.input.access_control_policy)?;
    answer(PutBucketAclOutput::default())
}

pub async fn get_bucket_cors(view: View, request: S3Request<GetBucketCorsInput>) -> Answer<GetBucketCorsOutput> {
    let rules = view.bucket(&request.input.bucket).await?.cors_rules().await?;
    if rules.is_empty() {
        refuse!(NoSuchCORSConfiguration, "the bucket {:?} has no CORS rules", request.input.bucket);
    }
    let rules = rules.into_iter().map(|rule| CORSRule {
        id: rule.id,
        allowed_origins: rule.origins,
        allowed_methods: rule.methods,
        allowed_headers: Some(rule.headers),
        expose_headers: Some(rule.exposed),
        max_age_seconds: rule.max_age_seconds,
    });
    answer(GetBucketCorsOutput { cors_rules: Some(rules.collect()) })
}

pub async fn put_bucket_cors(view: View, request: S3Request<PutBucketCorsInput>) -> Answer<PutBucketCorsOutput> {
    let bucket = view.bucket(&request.input.bucket).await?;
    let convert = |rule: CORSRule| Rule {
        id: rule.id,
        origins: rule.allowed_origins,
        methods: rule.allowed_methods,
        headers: rule.allowed_headers.unwrap_or_default(),
        exposed: rule.expose_headers.unwrap_or_default(),
        max_age_seconds: rule.max_age_seconds,
    };
    let rules: Vec<_> = request.input.cors_configuration.cors_rules.into_iter().map(convert).collect();
    cors::check(&rules)?;
    bucket.set_cors_rules(&rules).await?;
    answer(PutBucketCorsOutput::default())
}

pub async fn delete_bucket_cors(
    view: View,
    request: S3Request<DeleteBucketCorsInput>,
) -> Answer<DeleteBucketCorsOutput> {
    view.bucket(&request.input.bucket).await?.remove_cors_rules().await?;
    answer(DeleteBucketCorsOutput::default())
}

pub async fn list_buckets(view: View, request: S3Request<ListBucketsInput>) -> Answer<ListBucketsOutput> {
    let ListBucketsInput { continuation_token: after, max_buckets, prefix, .. } = request.input;
    let limit = max_buckets.map_or(usize::MAX, |limit| limit.max(1) as usize);
    let mut all = view.buckets().await?;
    all.retain(|bucket| {
        Some(&bucket.name) > after.as_ref() && bucket.name.starts_with(prefix.as_deref().unwrap_or_default())
    });
    let continuation_token = (all.len() > limit).then(|| all[limit - 1].name.clone());
    let buckets = all.into_iter().take(limit).map(|bucket| Bucket {
        name: Some(bucket.name),
        creation_date: Some(timestamp(bucket.root.btime.0)),
        bucket_region: None,
    });
    answer(ListBucketsOutput { buckets: Some(buckets.collect()), continuation_token, owner: owner(&view), prefix })
}
