//! S3's errors for those of the file system.

use fs_client::Errno;
use hyper::StatusCode;
use s3s::{S3Error, S3ErrorCode, s3_error};

pub type Result<T = ()> = std::result::Result<T, Error>;

#[derive(Debug)]
pub enum Error {
    /// A caller may handle it; otherwise it is translated last.
    File(Errno),
    S3(S3Error),
}

/// Returns an error with one of S3's codes and a message.
macro_rules! refuse {
    ($($arguments:tt)*) => {
        return Err(s3s::s3_error!($($arguments)*).into())
    };
}
pub(crate) use refuse;

/// An error for which S3 has no code, or `s3s` has none.
pub fn custom(status: StatusCode, code: &'static str, message: impl Into<String>) -> S3Error {
    let mut error = S3Error::with_message(S3ErrorCode::Custom(code.into()), message.into());
    error.set_status_code(status);
    error
}

/// A path cannot be a file and a directory at once.
pub fn obstacle(path: &str, kind: &str) -> Error {
    let message = format!("{path:?} is {kind}, which is in the way of this key: remove it, or choose another key");
    custom(StatusCode::CONFLICT, "PathConflict", message).into()
}

impl From<S3Error> for Error {
    fn from(error: S3Error) -> Self {
        Error::S3(error)
    }
}

impl From<Errno> for Error {
    fn from(errno: Errno) -> Self {
        Error::File(errno)
    }
}

impl From<fs_client::Error> for Error {
    fn from(error: fs_client::Error) -> Self {
        Error::File(Errno::from(&error))
    }
}

impl From<Error> for S3Error {
    fn from(error: Error) -> Self {
        let errno = match error {
            Error::S3(error) => return error,
            Error::File(errno) => errno,
        };
        match errno {
            Errno::EROFS => {
                s3_error!(AccessDenied, "the bucket is read-only: it is a snapshot, or the gateway runs in a mirror")
            }
            Errno::EACCES | Errno::EPERM => s3_error!(AccessDenied, "the file system does not permit this request"),
            Errno::EBUSY => s3_error!(AccessDenied, "the directory is a subvolume: use `globalfs subvolume delete`"),
            Errno::EDQUOT => {
                custom(StatusCode::FORBIDDEN, "QuotaExceeded", "the quota is used up: delete objects, or raise it")
            }
            Errno::ENOSPC => custom(
                StatusCode::INSUFFICIENT_STORAGE,
                "InsufficientStorage",
                "the object store of the gateway's region is full: see `globalfs status`",
            ),
            Errno::ETIMEDOUT | Errno::EHOSTUNREACH => s3_error!(
                ServiceUnavailable,
                "the cluster has not answered, and a write may still take effect: try again, and see `globalfs status`"
            ),
            Errno::ESTALE | Errno::ENOENT | Errno::EXDEV => {
                s3_error!(SlowDown, "another client has changed the object or its directory meanwhile: try again")
            }
            errno => s3_error!(InternalError, "the file system has failed with {errno}: see the gateway's log"),
        }
    }
}
