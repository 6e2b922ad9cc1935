//! The metadata groups of the bucket simulation. Each is one in-memory store on which the production namespace code
//! runs. There are no logs or replicas: an update executes at once in all its groups, so all updates have one order.

use std::collections::BTreeSet;

use metadata::check::ScanFact;
use metadata::check::survey::{Survey, survey};
use metadata::read::answer::read;
use metadata::rows::genesis::{Genesis, genesis};
use metadata::wire::codec::{decode_outcome, encode_op};
use metadata::wire::copies::{CopyStatus, Places};
use metadata::wire::op::FsOp;
use metadata::wire::outcome::Outcome;
use metadata::wire::read::{ReadAnswer, ReadOp};
use metadata::wire::types::{BlobId, BlobRef, InodeId, TimeNs};
use metadata::wire::values::Source;
use metadata::{MemStore, Namespace, Overlay};
use multicast::command::Command;
use multicast::ids::{CommandId, GroupId, SessionId, VectorClock};
use multicast::{Contributions, Moment};

use super::{Checked, GROUPS};

const SESSION: SessionId = SessionId(1);

#[derive(Clone)]
pub struct Groups {
    pub stores: Vec<MemStore>,
    pub now: u64,
    pub moment: Moment,
    /// The budget of rows for one step of long work. A small value spreads such work over many steps.
    step_rows: usize,
    /// The sequence number of the last command.
    sequence: u64,
}

pub fn text(error: impl ToString) -> String {
    error.to_string()
}

/// Each present or past piece of a file that is in a blob.
pub fn held(store: &MemStore) -> Checked<Vec<(InodeId, BlobRef, Places)>> {
    let mut all = Vec::new();
    let mut see = |fact| {
        if let ScanFact::Held { ino, blob, places } = fact {
            all.push((ino, blob, places));
        }
        Ok(())
    };
    survey(
        store,
        Survey {
            blobs: true,
            ..Survey::default()
        },
        &mut see,
    )
    .map_err(text)?;
    Ok(all)
}

/// The blobs that each file refers to now.
pub fn live<'s>(stores: impl IntoIterator<Item = &'s MemStore>) -> Checked<BTreeSet<(InodeId, BlobId)>> {
    let mut all = BTreeSet::new();
    let mut see = |fact| {
        if let ScanFact::Piece {
            ino,
            source: Source::Blob(range),
            ..
        } = fact
        {
            all.insert((ino, range.blob.id));
        }
        Ok(())
    };
    for store in stores {
        survey(
            store,
            Survey {
                changed_since: Some(TimeNs(0)),
                ..Survey::default()
            },
            &mut see,
        )
        .map_err(text)?;
    }
    Ok(all)
}

impl Groups {
    pub fn new(step_rows: usize) -> Checked<Groups> {
        let mut groups = Groups {
            stores: Vec::new(),
            now: 0,
            moment: Moment::ZERO,
            step_rows,
            sequence: 0,
        };
        for group in GROUPS {
            let mut store = MemStore::new();
            let mut overlay = Overlay::new(&store).map_err(text)?;
            let first = Genesis {
                inline_bytes_max: 10,
                uid: 0,
                gid: 0,
                mode: 0o755,
                time: TimeNs(0),
                is_encrypted: false,
            };
            genesis(&mut overlay, group, &first).map_err(text)?;
            store.apply(overlay.into_writes());
            groups.stores.push(store);
            groups.on(group, |namespace| namespace.session_opened(SESSION))?;
        }
        Ok(groups)
    }

    pub fn store(&self, group: GroupId) -> &MemStore {
        &self.stores[usize::from(group.0)]
    }

    /// Runs `act` on a group's namespace, and applies its writes to the store.
    pub fn on<T>(&mut self, group: GroupId, act: impl FnOnce(&mut Namespace<'_>) -> T) -> Checked<T> {
        let store = &mut self.stores[usize::from(group.0)];
        let mut overlay = Overlay::new(&*store).map_err(text)?;
        let mut namespace = Namespace::open(group, &mut overlay).map_err(text)?;
        namespace.set_step_rows(self.step_rows);
        namespace.set_moment(self.moment);
        let result = act(&mut namespace);
        if let Some(error) = namespace.failure() {
            return Err(format!("group {group} has stopped: {error}"));
        }
        let writes = overlay.into_writes();
        store.apply(writes);
        Ok(result)
    }

    /// Executes an update in all its groups, after gathering their contributions if there are several.
    pub fn submit(&mut self, op: &FsOp) -> Checked<Outcome> {
        (self.sequence, self.now) = (self.sequence + 1, self.now + 1);
        let command = Command {
            id: CommandId {
                session: SESSION,
                sequence: self.sequence,
            },
            acknowledged_below: 0,
            clock: VectorClock::new(),
            destinations: op.destinations(),
            payload: encode_op(op),
        };
        let (mut contributions, now) = (Contributions::new(), TimeNs(self.now as i64));
        for group in command.groups().filter(|_| command.is_multi_group()) {
            contributions.insert(group, self.on(group, |namespace| namespace.contribute(&command))?);
        }
        let mut outcome = bytes::Bytes::new();
        for group in command.groups() {
            outcome = self.on(group, |namespace| namespace.execute(now, &command, &contributions))?;
        }
        decode_outcome(&outcome).map_err(text)
    }

    pub fn read(&self, group: GroupId, op: &ReadOp) -> Checked<ReadAnswer> {
        read(self.store(group), group, op)
            .map_err(text)?
            .map_err(|error| format!("{op:?} was refused: {error:?}"))
    }

    pub fn status(&self, group: GroupId) -> Checked<CopyStatus> {
        metadata::rows::copies::status(self.store(group)).map_err(text)
    }
}
