//! What an import tells its user.

use datastore::RequestCounts;
use serde::Serialize;

/// A change of one file.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
#[serde(rename_all = "lowercase")]
pub enum Action {
    /// The name was free.
    Create,
    /// The file showed another version of the object.
    Replace,
    /// The object is gone.
    Delete,
}

/// The totals of an import.
#[derive(Debug, Default, Serialize)]
pub struct Report {
    /// The source's name.
    pub source: String,
    /// New files.
    pub created: u64,
    /// Files that show a new version of their object.
    pub replaced: u64,
    /// The total size of the created and the replaced files.
    pub bytes: u64,
    /// Files that showed their object already.
    pub unchanged: u64,
    /// Files whose objects are gone.
    pub deleted: u64,
    /// Objects that get no file, because theirs, or a directory above it, was removed or moved in the volume.
    pub left_away: u64,
    /// Objects that must be restored from an archive before their files can be read.
    pub archived: u64,
    /// Files that stay because they were made or changed in the volume.
    pub conflicts: u64,
    /// Objects and files that could not be handled.
    pub failed: u64,
    /// The first conflicts and failures.
    pub problems: Vec<Problem>,
    /// What the source was asked.
    pub requests: RequestCounts,
}

/// A conflict or a failure.
#[derive(Debug, Serialize)]
pub struct Problem {
    /// The path below the target.
    pub path: String,
    /// What is wrong.
    pub reason: String,
    /// The file was made or changed in the volume.
    pub is_conflict: bool,
}

/// What has become of one object or file.
pub(super) enum Outcome {
    /// The change, and the size of the imported object; 0 for a deletion.
    Changed(Action, u64),
    Unchanged,
    /// There is nothing to count: the object only marks a folder, or has gone since it was listed.
    Nothing,
    LeftAway,
    Conflict,
    /// A conflict: the file has a data policy that its directory lacks.
    OwnPolicy,
    /// The name at this path is a file where a directory is needed. A deletion may clear the way.
    FileInTheWay(String),
    /// The object's own name is a directory. A deletion may clear the way.
    DirectoryInTheWay,
    Failed(String),
}

impl Report {
    pub(super) fn count(&mut self, action: Action, bytes: u64) {
        self.bytes += bytes;
        match action {
            Action::Create => self.created += 1,
            Action::Replace => self.replaced += 1,
            Action::Delete => self.deleted += 1,
        }
    }
}
