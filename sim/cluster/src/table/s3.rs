//! Calls the S3 gateway's operations directly, without HTTP. The gateway exports the root directory as its only bucket,
//! so an object's key is its path without the first slash.

use std::sync::Arc;

use bytes::Bytes;
use fs_client::{ConnectOptions, Durability, Error};
use gateway::keys::Key;
use gateway::{Exports, Memory};
use s3s::dto::{
    CompleteMultipartUploadInput, CompletedMultipartUpload, CompletedPart, CopyObjectInput, CopySource,
    CreateMultipartUploadInput, DeleteObjectInput, PutObjectInput, UploadPartInput,
};
use s3s::{Body, S3, S3Request, S3Response, S3Result};

use crate::fleet::REGIONS;
use crate::host::Host;
use crate::mount::Mount;
use crate::report::Checked;

const BUCKET: &str = "all";

pub struct Gateway {
    /// The simulated process and the client on which the gateway runs.
    process: Mount,
    /// Leaked like the process's client, because a drop would run the gateway's code in the scenario's process.
    api: &'static dyn S3,
}

impl Gateway {
    pub fn start(host: &Host) -> Checked<Gateway> {
        let process = Mount::start(host, Durability::Call)?;
        let exports = Exports {
            named: [(BUCKET.into(), "/".into())].into(),
            parent: None,
        };
        let options = ConnectOptions::new(REGIONS[host.region]);
        let api = process.call(|client| async {
            let opened = gateway::without_http(client.clone(), exports, options, Memory::divide(0, &[])).await;
            opened.map_err(|failure| Error::Config(failure.message()))
        })?;
        Ok(Gateway {
            process,
            api: &**Box::leak(Box::new(api)),
        })
    }

    pub fn host(&self) -> &Host {
        &self.process.host
    }

    fn call<T: Send + 'static>(
        &self,
        operation: impl Future<Output = S3Result<S3Response<T>>> + Send + 'static,
    ) -> Checked<T> {
        Ok(self.process.call(|_| async { Ok(operation.await) })??.output)
    }

    pub fn put(&self, path: &str, content: Bytes) -> Checked {
        let input = PutObjectInput {
            bucket: BUCKET.into(),
            key: key(path),
            content_length: Some(content.len() as i64),
            body: Some(Body::from(content).into()),
            ..Default::default()
        };
        self.call(self.api.put_object(request(input))).map(drop)
    }

    pub fn delete(&self, path: &str) -> Checked {
        let input = DeleteObjectInput {
            bucket: BUCKET.into(),
            key: key(path),
            ..Default::default()
        };
        self.call(self.api.delete_object(request(input))).map(drop)
    }

    pub fn copy(&self, from: &str, to: &str) -> Checked {
        let source = CopySource::parse(&format!("{BUCKET}{from}"))?;
        let input = CopyObjectInput::builder()
            .bucket(BUCKET.into())
            .key(key(to))
            .copy_source(source)
            .build()?;
        self.call(self.api.copy_object(request(input))).map(drop)
    }

    /// Uploads one part, and runs `check` before it completes the upload.
    pub fn put_in_parts(&self, path: &str, content: Bytes, check: impl FnOnce() -> Checked) -> Checked {
        let input = CreateMultipartUploadInput {
            bucket: BUCKET.into(),
            key: key(path),
            ..Default::default()
        };
        let upload_id = self
            .call(self.api.create_multipart_upload(request(input)))?
            .upload_id
            .unwrap_or_default();

        let input = UploadPartInput {
            bucket: BUCKET.into(),
            key: key(path),
            upload_id: upload_id.clone(),
            part_number: 1,
            content_length: Some(content.len() as i64),
            body: Some(Body::from(content).into()),
            ..Default::default()
        };
        let e_tag = self.call(self.api.upload_part(request(input)))?.e_tag;
        check()?;

        let parts = Some(vec![CompletedPart {
            e_tag,
            part_number: Some(1),
            ..Default::default()
        }]);
        let input = CompleteMultipartUploadInput {
            bucket: BUCKET.into(),
            key: key(path),
            upload_id,
            multipart_upload: Some(CompletedMultipartUpload { parts }),
            ..Default::default()
        };
        // A slow completion goes on while its response is being sent.
        match self.call(self.api.complete_multipart_upload(request(input)))?.future {
            Some(rest) => self.call(async { rest.await.map(S3Response::new) }).map(drop),
            None => Ok(()),
        }
    }
}

fn key(path: &str) -> String {
    path.trim_start_matches('/').into()
}

/// Wraps `input` in a request that is already authenticated, with a key that acts as root on all buckets.
fn request<T>(input: T) -> S3Request<T> {
    let key = Key {
        name: "key".into(),
        access_key: String::new(),
        secret_key: String::new(),
        uid: 0,
        gid: 0,
        read_only: false,
        buckets: None,
        tenant: None,
    };
    let mut extensions = http::Extensions::new();
    extensions.insert(Arc::new(key));
    S3Request {
        input,
        method: http::Method::PUT,
        uri: http::Uri::default(),
        headers: http::HeaderMap::new(),
        extensions,
        credentials: None,
        region: None,
        service: None,
        trailing_headers: None,
    }
}
