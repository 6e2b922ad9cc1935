#![allow(clippy::unwrap_used)]

use std::process::Command;

use super::*;
use crate::Bucket;

/// Tells the child that it is one.
const CHILD: &str = "GLOBALFS_TEST_ENDPOINT_CHILD";

fn cloud_bucket(config: BucketConfig) -> CloudBucket {
    CloudBucket {
        contents: Contents::Blobs,
        config,
        shown: "s3://data/eu".to_owned(),
        name: "data".to_owned(),
        region_hint: RegionHint::default(),
    }
}

fn at(url: &str, endpoint: &str) -> BucketConfig {
    BucketConfig {
        endpoint: Some(endpoint.to_owned()),
        allow_http: true,
        ..BucketConfig::new(url)
    }
}

#[test]
fn server_of_ones_own_needs_keys_and_the_clouds_do_not() {
    let (own, cloud) = ("http://127.0.0.1:1", "https://s3.eu-central-1.amazonaws.com");
    let config = at("s3://data", own);
    let asked = |config: &BucketConfig, endpoint, has_keys| {
        cloud_bucket(config.clone()).require_keys(endpoint, &OF_AMAZON, has_keys, "THE_KEY")
    };
    let text = asked(&config, Some(own), false).unwrap_err().to_string();
    assert!(
        text.contains("THE_KEY") && text.contains("`credentials = \"machine\"`"),
        "{text}"
    );
    asked(&config, Some(own), true).unwrap();
    asked(&config, Some(cloud), false).unwrap();
    asked(&config, None, false).unwrap();
    asked(
        &BucketConfig {
            anonymous: true,
            ..config.clone()
        },
        Some(own),
        false,
    )
    .unwrap();
    asked(
        &BucketConfig {
            credentials: Some(Credentials::Machine),
            ..config
        },
        Some(own),
        false,
    )
    .unwrap();
    let both = BucketConfig {
        credentials: Some(Credentials::Machine),
        anonymous: true,
        ..at("s3://data", own)
    };
    assert!(
        Bucket::configure(&both)
            .unwrap_err()
            .to_string()
            .contains("cannot be combined")
    );
}

#[test]
fn domain_does_not_match_a_mere_suffix() {
    assert!(is_of("https://S3.eu-central-1.amazonaws.com", &OF_AMAZON));
    assert!(is_of("https://amazonaws.com:443/x", &OF_AMAZON));
    assert!(!is_of("https://notamazonaws.com", &OF_AMAZON));
    assert!(!is_of("https://amazonaws.com.example.org", &OF_AMAZON));
    assert!(!is_of("nonsense", &OF_AMAZON));
    assert!(
        cloud_bucket(at("s3://data", "http://127.0.0.1:9000"))
            .traits()
            .checks_uploads
            .is_none()
    );
    assert!(
        cloud_bucket(at("s3://data", "https://s3.us-west-004.backblazeb2.com"))
            .traits()
            .checks_uploads
            .is_some()
    );
    assert!(
        cloud_bucket(BucketConfig::new("s3://data"))
            .traits()
            .checks_uploads
            .is_some()
    );
}

#[test]
fn server_in_a_credentials_file_is_not_trusted_like_amazon() {
    let file = tempfile::NamedTempFile::new().unwrap();
    std::fs::write(&file, "endpoint_url = http://127.0.0.1:1").unwrap();
    let config = BucketConfig {
        credentials_file: Some(file.path().into()),
        ..BucketConfig::new("s3://data")
    };
    assert_eq!(cloud_bucket(config).traits().checks_uploads, None);
}

#[test]
fn crc_is_tried_only_with_tls() {
    let checks_crc = |config| cloud_bucket(config).traits().checks_crc;
    assert_eq!(checks_crc(BucketConfig::new("s3://data")), None);
    assert_eq!(
        checks_crc(at("s3://data", "https://s3.us-west-004.backblazeb2.com")),
        None
    );
    assert_eq!(checks_crc(at("s3://data", "http://s3.amazonaws.com")), Some(false));
}

#[test]
fn stores_without_path_style_get_the_bucket_in_the_host() {
    crate::install_tls_provider();
    let has_path = |endpoint| {
        let config = BucketConfig {
            anonymous: true,
            ..at("s3://data", endpoint)
        };
        let store = format!("{:?}", s3(&cloud_bucket(config), None).unwrap().store);
        assert!(store.contains("https://data.oss.aliyuncs.com"), "{store}");
        store.contains("aliyuncs.com/data")
    };
    assert!(!has_path("https://oss.aliyuncs.com"));
    assert!(
        has_path("https://data.oss.aliyuncs.com"),
        "its keys begin with the bucket's name"
    );

    let private = BucketConfig {
        anonymous: true,
        ..at("s3://data", "https://ep-1.oss.privatelink.aliyuncs.com")
    };
    assert!(format!("{:?}", s3(&cloud_bucket(private), None).unwrap().store).contains("aliyuncs.com/data"));
}

#[test]
fn bucket_is_named_in_the_host_if_not_in_the_path() {
    let cloud_bucket = cloud_bucket(BucketConfig::default());
    for (endpoint, expected) in [
        ("https://s3.example.com", "https://data.s3.example.com"),
        ("http://minio:9000/", "http://data.minio:9000"),
        ("https://data.s3.example.com", "https://data.s3.example.com"),
    ] {
        assert_eq!(with_bucket_in_host(&cloud_bucket, endpoint).unwrap(), expected);
    }
    let error = with_bucket_in_host(&cloud_bucket, "http://127.0.0.1:9000").unwrap_err();
    assert!(
        error.to_string().contains("needs an `endpoint` with a host name"),
        "{error}"
    );
}

#[test]
fn environment_endpoint_is_refused_unless_one_is_configured() {
    let output = Command::new(std::env::current_exe().unwrap())
        .args([
            "--exact",
            "bucket::clouds::tests::endpoint_child",
            "--ignored",
            "--nocapture",
        ])
        .env(CHILD, "1")
        .env("AWS_ENDPOINT_URL_S3", "http://127.0.0.1:1/elsewhere")
        .env("AWS_ACCESS_KEY_ID", "a")
        .env("AWS_SECRET_ACCESS_KEY", "b")
        .output()
        .unwrap();
    assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stdout));
    assert!(String::from_utf8_lossy(&output.stdout).contains("1 passed"));
}

#[test]
#[ignore = "run by environment_endpoint_is_refused_unless_one_is_configured"]
fn endpoint_child() {
    if std::env::var_os(CHILD).is_none() {
        return;
    }
    let text = Bucket::configure(&BucketConfig::new("s3://data"))
        .unwrap_err()
        .to_string();
    assert!(
        text.contains("AWS_ENDPOINT_URL") && text.contains("`endpoint`"),
        "{text}"
    );
    let own = cloud_bucket(at("s3://data", "http://127.0.0.1:2"));
    let made = s3(&own, None).unwrap();
    assert_eq!(made.region.as_deref(), Some("us-east-1"));
    // Its name in messages has the address.
    assert!(
        format!("{:?}", made.store).contains("http://127.0.0.1:2/data"),
        "{:?}",
        made.store
    );
}
