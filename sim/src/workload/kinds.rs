//! The variants of [`FsOp`]. Both matches here are exhaustive, so a new operation does not compile until the workload
//! submits it.

use clap::ValueEnum;
use metadata::wire::op::FsOp;
use serde::Serialize;

use super::Application;

/// A variant of [`FsOp`], without its fields.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, ValueEnum)]
#[allow(missing_docs, reason = "each is documented in `FsOp`")]
pub enum OpKind {
    Create,
    Link,
    Unlink,
    Rmdir,
    Rename,
    SetAttr,
    Write,
    SetXattr,
    RemoveXattr,
    Lock,
    ReleaseOrphans,
    SetPlacement,
    MoveInode,
    Collected,
    StageMove,
    CancelMove,
    ReserveNumbers,
    CreateWritten,
    CreateNameless,
    Accessed,
    SetTopology,
    Batch,
    WriteAndSet,
    SetData,
    Replicate,
    SetInodeData,
    Missing,
    Rewrite,
    Compacted,
    Catalog,
    Retain,
    Ledger,
    Share,
    Unprotect,
    Publish,
    Access,
    MoveInodes,
    Repair,
    Register,
}

impl OpKind {
    /// All of them.
    #[must_use]
    pub fn all() -> &'static [OpKind] {
        OpKind::value_variants()
    }

    /// The variant of an operation.
    #[must_use]
    pub fn of(op: &FsOp) -> OpKind {
        match op {
            FsOp::Create { .. } => OpKind::Create,
            FsOp::Link { .. } => OpKind::Link,
            FsOp::Unlink { .. } => OpKind::Unlink,
            FsOp::Rmdir { .. } => OpKind::Rmdir,
            FsOp::Rename { .. } => OpKind::Rename,
            FsOp::SetAttr { .. } => OpKind::SetAttr,
            FsOp::Write { .. } => OpKind::Write,
            FsOp::SetXattr { .. } => OpKind::SetXattr,
            FsOp::RemoveXattr { .. } => OpKind::RemoveXattr,
            FsOp::Lock { .. } => OpKind::Lock,
            FsOp::ReleaseOrphans { .. } => OpKind::ReleaseOrphans,
            FsOp::SetPlacement { .. } => OpKind::SetPlacement,
            FsOp::MoveInode { .. } => OpKind::MoveInode,
            FsOp::Collected { .. } => OpKind::Collected,
            FsOp::StageMove { .. } => OpKind::StageMove,
            FsOp::CancelMove { .. } => OpKind::CancelMove,
            FsOp::ReserveNumbers { .. } => OpKind::ReserveNumbers,
            FsOp::CreateWritten { .. } => OpKind::CreateWritten,
            FsOp::CreateNameless { .. } => OpKind::CreateNameless,
            FsOp::Accessed { .. } => OpKind::Accessed,
            FsOp::SetTopology { .. } => OpKind::SetTopology,
            FsOp::Batch(_) => OpKind::Batch,
            FsOp::WriteAndSet { .. } => OpKind::WriteAndSet,
            FsOp::SetData { .. } | FsOp::Policy { .. } => OpKind::SetData,
            FsOp::Replicate { .. } => OpKind::Replicate,
            FsOp::SetInodeData { .. } | FsOp::SkipVolume { .. } => OpKind::SetInodeData,
            FsOp::Missing { .. } => OpKind::Missing,
            FsOp::Rewrite(_) | FsOp::RewriteMany { .. } => OpKind::Rewrite,
            FsOp::Compacted { .. } => OpKind::Compacted,
            FsOp::Catalog(_) => OpKind::Catalog,
            FsOp::Retain { .. } => OpKind::Retain,
            FsOp::Ledger { .. } => OpKind::Ledger,
            FsOp::Share { .. } => OpKind::Share,
            FsOp::Unprotect { .. } => OpKind::Unprotect,
            // Imports need sources, so only the simulated clusters make them.
            FsOp::Publish(_) | FsOp::Import { .. } => OpKind::Publish,
            FsOp::Register(_) => OpKind::Register,
            FsOp::Access(_) => OpKind::Access,
            FsOp::MoveInodes { .. } => OpKind::MoveInodes,
            FsOp::Repair(_) => OpKind::Repair,
        }
    }
}

impl Application {
    /// Does something that usually submits an operation of this kind.
    pub(super) async fn perform(&self, kind: OpKind) {
        match kind {
            OpKind::Create => self.create_file().await,
            OpKind::Link => self.link().await,
            OpKind::Unlink | OpKind::Rmdir => self.remove().await,
            OpKind::Rename => self.rename().await,
            OpKind::SetAttr => self.set_attr().await,
            OpKind::Write => self.write().await,
            OpKind::SetXattr => self.set_xattr().await,
            OpKind::RemoveXattr => self.remove_xattr().await,
            OpKind::Lock => self.lock().await,
            OpKind::ReleaseOrphans => self.release_orphans().await,
            OpKind::SetPlacement => self.place().await,
            OpKind::MoveInode => self.move_inode().await,
            OpKind::Collected => self.clone().collect(self.some_group()).await,
            OpKind::StageMove | OpKind::CancelMove => self.transfer_directory().await,
            OpKind::ReserveNumbers | OpKind::CreateWritten => self.create_written().await,
            OpKind::CreateNameless => self.create_nameless().await,
            OpKind::Accessed => self.note_access().await,
            OpKind::SetTopology => self.set_topology().await,
            OpKind::Batch => self.run_journal().await,
            OpKind::WriteAndSet => self.write_and_set().await,
            OpKind::SetData => self.set_group_policy().await,
            OpKind::Replicate => self.replicate().await,
            OpKind::SetInodeData if self.chance(400) => self.skip_volume().await,
            OpKind::SetInodeData => self.set_inode_policy().await,
            OpKind::Missing => self.report_missing().await,
            OpKind::Rewrite | OpKind::Compacted => self.compact().await,
            OpKind::Catalog | OpKind::Retain => self.use_history().await,
            OpKind::Ledger | OpKind::Share => self.use_subvolumes().await,
            OpKind::Unprotect => self.unprotect().await,
            // `None` publishes new content instead of an existing nameless file, or removes the name.
            OpKind::Publish => self.publish(None).await,
            OpKind::Register => self.register().await,
            OpKind::Access => self.change_access().await,
            OpKind::MoveInodes if self.chance(500) => self.move_large_file().await,
            OpKind::MoveInodes => self.move_inodes().await,
            OpKind::Repair => self.repair_sound_inode().await,
        }
    }
}
