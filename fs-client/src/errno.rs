//! The one mapping from errors to errno values.

use std::fmt;

use metadata::wire::outcome::{self, OpError};

use crate::error::Error;

/// An error number of the platform.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub struct Errno(pub i32);

macro_rules! errnos {
    ($($name:ident)*) => {
        impl Errno {
            $(
                #[doc = concat!("`", stringify!($name), "`.")]
                pub const $name: Errno = Errno(libc::$name);
            )*
        }

        impl fmt::Display for Errno {
            fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                match self.0 {
                    $(libc::$name => f.write_str(stringify!($name)),)*
                    other => write!(f, "errno {other}"),
                }
            }
        }
    };
}

errnos! {
    E2BIG EACCES EAGAIN EBADF EBUSY EDQUOT EEXIST EFBIG EHOSTUNREACH EINTR EINVAL EIO EISDIR EMLINK ENAMETOOLONG
    ENODATA ENOENT ENOKEY ENOLCK ENOSPC ENOSYS ENOTDIR ENOTEMPTY ENXIO EOPNOTSUPP EPERM ERANGE EROFS ESTALE ETIMEDOUT
    EXDEV
}

impl From<outcome::Errno> for Errno {
    fn from(errno: outcome::Errno) -> Self {
        match errno {
            outcome::Errno::NotFound => Errno::ENOENT,
            outcome::Errno::Exists => Errno::EEXIST,
            outcome::Errno::NotDirectory => Errno::ENOTDIR,
            outcome::Errno::IsDirectory => Errno::EISDIR,
            outcome::Errno::NotEmpty => Errno::ENOTEMPTY,
            outcome::Errno::NotPermitted => Errno::EPERM,
            outcome::Errno::ReadOnly => Errno::EROFS,
            outcome::Errno::AccessDenied | outcome::Errno::Forbidden => Errno::EACCES,
            outcome::Errno::Invalid => Errno::EINVAL,
            outcome::Errno::NameTooLong => Errno::ENAMETOOLONG,
            outcome::Errno::TooManyLinks => Errno::EMLINK,
            outcome::Errno::FileTooBig => Errno::EFBIG,
            outcome::Errno::NoSpace => Errno::ENOSPC,
            outcome::Errno::QuotaExceeded => Errno::EDQUOT,
            outcome::Errno::NoXattr => Errno::ENODATA,
            outcome::Errno::TooBig => Errno::E2BIG,
            outcome::Errno::OutOfRange => Errno::ERANGE,
            outcome::Errno::NotSupported => Errno::EOPNOTSUPP,
            outcome::Errno::Locked => Errno::EAGAIN,
            outcome::Errno::StaleHandle => Errno::ESTALE,
            outcome::Errno::Busy => Errno::EBUSY,
            outcome::Errno::Malformed => Errno::EIO,
            outcome::Errno::NoLocks => Errno::ENOLCK,
        }
    }
}

impl From<&OpError> for Errno {
    fn from(error: &OpError) -> Self {
        match error {
            OpError::Errno(errno) => (*errno).into(),
            OpError::Exists(_) => Errno::EEXIST,
            // Both are normally retried; here the retries have run out.
            OpError::Stale(_) | OpError::Moved { .. } => Errno::ETIMEDOUT,
            OpError::LockHeld { .. } => Errno::EAGAIN,
        }
    }
}

impl From<&Error> for Errno {
    fn from(error: &Error) -> Self {
        match error {
            Error::Posix(errno) => *errno,
            Error::NoKey(_) => Errno::ENOKEY,
            Error::Denied(_) => Errno::EACCES,
            Error::Timeout { .. } => Errno::ETIMEDOUT,
            Error::Unreachable { .. } => Errno::EHOSTUNREACH,
            Error::Data(datastore::Error::Full { by_quota: false, .. }) => Errno::ENOSPC,
            Error::Data(datastore::Error::Full { by_quota: true, .. }) => Errno::EDQUOT,
            Error::SessionLost { .. }
            | Error::Overtaken { .. }
            | Error::AfterLoss
            | Error::Refused { .. }
            | Error::Data(_)
            | Error::Net(_)
            | Error::Config(_)
            | Error::Closing => Errno::EIO,
        }
    }
}
