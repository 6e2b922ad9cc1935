//! The mount: serves the kernel's FUSE requests from `fs-client`.

pub mod mounts;

pub use fs_client::{
    CommitReport, Control, KernelCache, Mount, MountConfig, MountOptions, Observer, SYNC_ATTRIBUTE, check_mountpoint,
    unmount,
};
