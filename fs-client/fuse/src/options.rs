//! The options of a mount.

/// How a mount looks to the kernel.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct MountOptions {
    /// The source that `mount` shows.
    pub source: String,
    /// Other users than the one who mounts may use it.
    pub allow_other: bool,
    /// Nothing may be changed.
    pub read_only: bool,
    /// Device nodes work.
    pub dev: bool,
    /// Set-id bits work.
    pub suid: bool,
    /// Programs may be executed.
    pub exec: bool,
    /// Symbolic links are followed.
    pub symlinks: bool,
    /// write(2) returns only when its data are durable.
    pub synchronous: bool,
    /// Threads that take requests from the kernel. Default: one per processor, from 2 to 16.
    pub threads: usize,
    /// The kernel caches that are enabled.
    pub kernel_cache: KernelCache,
    /// How far the kernel reads ahead, and around a page fault. Default 256 KiB.
    pub read_ahead_bytes: Option<u64>,
    /// Memory for the inodes that the kernel knows; at the bound it is asked to forget unused ones. Default 64 MiB.
    pub inode_bytes_max: usize,
}

/// The data that the kernel may cache until the mount invalidates them.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum KernelCache {
    /// File pages only.
    Off,
    /// Attributes too.
    Attributes,
    /// Also names that exist, for up to a second at a time, if the kernel can expire single names.
    #[default]
    On,
    /// Also names that were looked up, for long, and missing ones (Linux 6.16 or newer). When a cached name changes,
    /// here or elsewhere, or too many are cached, the kernel drops *all* names of the mount, and detaches whatever is
    /// mounted on its directories.
    Names,
}

impl Default for MountOptions {
    fn default() -> Self {
        MountOptions {
            source: "globalfs".into(),
            allow_other: true,
            read_only: false,
            dev: true,
            suid: true,
            exec: true,
            symlinks: true,
            synchronous: false,
            threads: fs_client::workers::count().clamp(2, 16),
            kernel_cache: KernelCache::default(),
            read_ahead_bytes: None,
            inode_bytes_max: 64 << 20,
        }
    }
}
