//! The error type of the operations, and the translation of the file system's errors into those of S3.

use fs_client::Errno;
use hyper::StatusCode;
use s3s::{S3Error, S3ErrorCode, s3_error};

pub type Result<T = ()> = std::result::Result<T, Error>;

#[derive(Debug)]
pub enum Error {
    /// An error of the file system. It stays an errno until the response is built, so that callers can handle it.
    File(Errno),
    S3(S3Error),
}

/// Returns from the calling function with one of S3's error codes and a message.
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

/// The error for a key that needs a directory where there is a file, or the reverse. `kind` says what is at `path`.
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
                s3_error!(
                    AccessDenied,
                    "the bucket is read-only: it is a snapshot, or the gateway runs in a mirror"
                )
            }
            Errno::EACCES | Errno::EPERM => s3_error!(AccessDenied, "the file system does not permit this request"),
            Errno::EBUSY => s3_error!(
                AccessDenied,
                "the directory is a subvolume: use `globalfs subvolume delete`"
            ),
            Errno::EDQUOT => custom(
                StatusCode::FORBIDDEN,
                "QuotaExceeded",
                "the quota is used up: delete objects, or raise it",
            ),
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
                s3_error!(
                    SlowDown,
                    "another client has changed the object or its directory meanwhile: try again"
                )
            }
            errno => s3_error!(
                InternalError,
                "the file system has failed with {errno}: see the gateway's log"
            ),
        }
    }
}
