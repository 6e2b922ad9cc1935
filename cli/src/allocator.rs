//! The process's allocator: mimalloc, because most allocations are freed by another thread, which costs much more with
//! the system's.
//!
//! fuser and quinn allocate zeroed receive buffers of 16 MiB and more, and use a fraction of each. mimalloc clears
//! recycled memory by writing to it, which would keep about 30 MiB of zeros resident in every mount. So the pages of a
//! large zeroed allocation are returned to the kernel, which supplies them again when they are first written.
#![allow(unsafe_code)]

use std::alloc::{GlobalAlloc, Layout};

use mimalloc::MiMalloc;

/// Zeroed allocations of at least this size give their pages back. It exceeds the size of a blob, so that the buffers
/// of reads need no system call.
const SPARSE_BYTES_MIN: usize = 8 << 20;

/// Keeps RocksDB, which uses glibc's allocator, near its budget. By default each thread's arena grows to the most that
/// it has ever held of the shared caches, and large blocks stop being returned.
pub fn limit_fragmentation() {
    #[cfg(target_env = "gnu")]
    // SAFETY: both settings only steer later allocations.
    unsafe {
        libc::mallopt(libc::M_ARENA_MAX, 1);
        libc::mallopt(libc::M_MMAP_THRESHOLD, 128 << 10);
    }
}

/// mimalloc, except that a large zeroed allocation takes memory only where it is written.
pub struct Allocator;

// SAFETY: every call is passed on to mimalloc unchanged.
unsafe impl GlobalAlloc for Allocator {
    unsafe fn alloc(&self, layout: Layout) -> *mut u8 {
        unsafe { MiMalloc.alloc(layout) }
    }

    unsafe fn dealloc(&self, start: *mut u8, layout: Layout) {
        unsafe { MiMalloc.dealloc(start, layout) }
    }

    unsafe fn realloc(&self, start: *mut u8, layout: Layout, size: usize) -> *mut u8 {
        unsafe { MiMalloc.realloc(start, layout, size) }
    }

    unsafe fn alloc_zeroed(&self, layout: Layout) -> *mut u8 {
        let start = unsafe { MiMalloc.alloc_zeroed(layout) };
        if layout.size() >= SPARSE_BYTES_MIN && !start.is_null() {
            // SAFETY: the range consists of whole pages of this allocation. They read as zeros afterwards, whether the
            // call succeeds or not.
            unsafe {
                let page = libc::sysconf(libc::_SC_PAGESIZE) as usize;
                let skipped = start.addr().next_multiple_of(page) - start.addr();
                libc::madvise(
                    start.add(skipped).cast(),
                    (layout.size() - skipped) / page * page,
                    libc::MADV_DONTNEED,
                );
            }
        }
        start
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use std::os::unix::fs::FileExt;

    use super::*;

    #[test]
    fn large_zeroed_buffer_is_not_resident_even_in_recycled_memory() {
        let (bytes, page) = (2 * SPARSE_BYTES_MIN, rustix::param::page_size());
        drop(std::hint::black_box(vec![1_u8; bytes]));
        let buffer = std::hint::black_box(vec![0_u8; bytes]);
        // Eight bytes per page, whose highest bit says that it is resident: `proc_pid_pagemap(5)`.
        let (mut pages, first) = (vec![0; bytes / page * 8], buffer.as_ptr().addr() / page);
        std::fs::File::open("/proc/self/pagemap")
            .unwrap()
            .read_exact_at(&mut pages, first as u64 * 8)
            .unwrap();
        let resident = pages
            .chunks(8)
            .filter(|page| u64::from_ne_bytes((*page).try_into().unwrap()) >> 63 == 1)
            .count();
        // Each end may share a huge page with other allocations.
        assert!(resident * page <= 4 << 20, "{resident} pages");
        assert!(buffer.iter().all(|byte| *byte == 0));
    }
}
