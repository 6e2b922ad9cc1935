//! Atomic replacement of small files. It is in this crate because nodes and clients share no other crate that does I/O.

use std::fs::{self, File, Permissions};
use std::io::{self, Write};
use std::path::Path;

/// Writes the temporary file `unfinished`, which must be in the same directory, and renames it to `path`. Durable on
/// return; a crash leaves the old file or the new one. Without `permissions`, the umask decides.
pub fn replace_file(path: &Path, unfinished: &Path, bytes: &[u8], permissions: Option<Permissions>) -> io::Result<()> {
    let mut file = File::create(unfinished)?;
    file.write_all(bytes)?;
    if let Some(permissions) = permissions {
        file.set_permissions(permissions)?;
    }
    file.sync_all()?;
    fs::rename(unfinished, path)?;
    path.parent()
        .map_or(Ok(()), |directory| File::open(directory)?.sync_all())
}
