//! The operations on buckets.

use s3s::S3Request;
use s3s::dto::*;

use super::description::{check_private, private_grants, tag_set, tags_in};
use super::{Answer, answer, owner};
use crate::cors::{self, Rule};
use crate::error::{Result, refuse};
use crate::store::buckets::View;
use crate::store::object::timestamp;
use crate::store::settings::{CORS, LOCATION, TAGS};

/// Signatures for any region are accepted. A bucket that was created without one has S3's default.
const REGION: &str = "us-east-1";
const TAGS_MAX: usize = 50;

/// True for a well-formed name of an S3 region other than the default. Clients sign with the name that the gateway
/// reports, and `s3s` refuses signatures with a name of any other form.
fn is_other_region(name: &str) -> bool {
    (1..=63).contains(&name.len())
        && name
            .bytes()
            .all(|byte| matches!(byte, b'a'..=b'z' | b'0'..=b'9' | b'-'))
        && name != REGION
}

/// The S3 region that the bucket was created with. `None` for the default.
async fn location(view: &View, bucket: &str) -> Result<Option<String>> {
    Ok(Some(LOCATION.get(&view.bucket(bucket).await?).await?).filter(|name| is_other_region(name)))
}

pub async fn create_bucket(view: View, request: S3Request<CreateBucketInput>) -> Answer<CreateBucketOutput> {
    let wanted = request
        .input
        .create_bucket_configuration
        .and_then(|wanted| wanted.location_constraint);
    if let Some(bucket) = view.create_bucket(&request.input.bucket).await?
        && let Some(name) = wanted.filter(|name| is_other_region(name.as_str()))
    {
        LOCATION.set(&bucket, &name.as_str().into()).await?;
    }
    answer(CreateBucketOutput {
        location: Some(format!("/{}", request.input.bucket)),
        bucket_arn: None,
    })
}

pub async fn delete_bucket(view: View, request: S3Request<DeleteBucketInput>) -> Answer<DeleteBucketOutput> {
    view.bucket(&request.input.bucket).await?.delete_itself().await?;
    answer(DeleteBucketOutput::default())
}

pub async fn head_bucket(view: View, request: S3Request<HeadBucketInput>) -> Answer<HeadBucketOutput> {
    let region = location(&view, &request.input.bucket)
        .await?
        .unwrap_or_else(|| REGION.into());
    answer(HeadBucketOutput {
        bucket_region: Some(region),
        ..Default::default()
    })
}

pub async fn get_bucket_location(
    view: View,
    request: S3Request<GetBucketLocationInput>,
) -> Answer<GetBucketLocationOutput> {
    let location_constraint = location(&view, &request.input.bucket).await?.map(Into::into);
    answer(GetBucketLocationOutput { location_constraint })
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
    answer(GetBucketAclOutput {
        grants: private_grants(&view),
        owner: owner(&view),
    })
}

pub async fn put_bucket_acl(view: View, request: S3Request<PutBucketAclInput>) -> Answer<PutBucketAclOutput> {
    view.bucket(&request.input.bucket).await?;
    check_private(&view, request.input.access_control_policy)?;
    answer(PutBucketAclOutput::default())
}

pub async fn get_bucket_cors(view: View, request: S3Request<GetBucketCorsInput>) -> Answer<GetBucketCorsOutput> {
    let rules = CORS.get(&view.bucket(&request.input.bucket).await?).await?;
    if rules.is_empty() {
        refuse!(
            NoSuchCORSConfiguration,
            "the bucket {:?} has no CORS rules",
            request.input.bucket
        );
    }
    let rules = rules.into_iter().map(|rule| CORSRule {
        id: rule.id,
        allowed_origins: rule.origins,
        allowed_methods: rule.methods,
        allowed_headers: Some(rule.headers),
        expose_headers: Some(rule.exposed),
        max_age_seconds: rule.max_age_seconds,
    });
    answer(GetBucketCorsOutput {
        cors_rules: Some(rules.collect()),
    })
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
    let rules: Vec<_> = request
        .input
        .cors_configuration
        .cors_rules
        .into_iter()
        .map(convert)
        .collect();
    cors::check(&rules)?;
    CORS.set(&bucket, &rules).await?;
    answer(PutBucketCorsOutput::default())
}

pub async fn delete_bucket_cors(
    view: View,
    request: S3Request<DeleteBucketCorsInput>,
) -> Answer<DeleteBucketCorsOutput> {
    CORS.remove(&view.bucket(&request.input.bucket).await?).await?;
    answer(DeleteBucketCorsOutput::default())
}

pub async fn get_bucket_tagging(
    view: View,
    request: S3Request<GetBucketTaggingInput>,
) -> Answer<GetBucketTaggingOutput> {
    let tags = TAGS.get(&view.bucket(&request.input.bucket).await?).await?;
    if tags.is_empty() {
        refuse!(NoSuchTagSet, "the bucket {:?} has no tags", request.input.bucket);
    }
    answer(GetBucketTaggingOutput { tag_set: tag_set(tags) })
}

pub async fn put_bucket_tagging(
    view: View,
    request: S3Request<PutBucketTaggingInput>,
) -> Answer<PutBucketTaggingOutput> {
    let bucket = view.bucket(&request.input.bucket).await?;
    TAGS.set(&bucket, &tags_in(request.input.tagging, TAGS_MAX)?).await?;
    answer(PutBucketTaggingOutput::default())
}

pub async fn delete_bucket_tagging(
    view: View,
    request: S3Request<DeleteBucketTaggingInput>,
) -> Answer<DeleteBucketTaggingOutput> {
    TAGS.remove(&view.bucket(&request.input.bucket).await?).await?;
    answer(DeleteBucketTaggingOutput::default())
}

pub async fn list_buckets(view: View, request: S3Request<ListBucketsInput>) -> Answer<ListBucketsOutput> {
    let ListBucketsInput {
        continuation_token: after,
        max_buckets,
        prefix,
        ..
    } = request.input;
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
        bucket_arn: None,
    });
    answer(ListBucketsOutput {
        buckets: Some(buckets.collect()),
        continuation_token,
        owner: owner(&view),
        prefix,
    })
}
