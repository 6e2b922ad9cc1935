//! What a group's log may hold: raised by a record, so that replicas whose programs differ do the same with one log.

use std::sync::Arc;

use bytes::Bytes;
use multicast::command::{Command, Destination, Key, Mode};
use multicast::core::Durable;
use multicast::ids::{CommandId, GroupId, LogIndex, ReplicaId, SessionId, Timestamp, VectorClock};
use multicast::{
    ChangeRefused, Config, Context, Contributions, Core, Inert, Level, Machine, OrderState, Output, Record, Time,
};

use crate::harness::sim::{Address, Options, Sim};

const A: GroupId = GroupId(0);

/// Notes at which level each command executes.
#[derive(Default)]
struct Levels(Vec<Level>);

impl Machine for Levels {
    fn contribute(&mut self, _: &Context, _: &Command) -> Bytes {
        Bytes::new()
    }

    fn execute(&mut self, context: &Context, _: &Command, _: &Contributions) -> Bytes {
        self.0.push(context.level);
        Bytes::new()
    }

    fn session_opened(&mut self, _: &Context, _: SessionId) {}

    fn session_closed(&mut self, _: &Context, _: SessionId) {}
}

fn single(sequence: u64) -> Record {
    let command = Command {
        id: CommandId {
            session: SessionId(7),
            sequence,
        },
        acknowledged_below: 0,
        clock: VectorClock::new(),
        destinations: vec![Destination {
            group: A,
            footprint: vec![(Key(1), Mode::Write)].into(),
        }],
        payload: Bytes::new(),
    };
    Record::Single {
        command: Arc::new(command),
        timestamp: Timestamp(sequence),
    }
}

fn raise(sim: &mut Sim, address: Address) -> Result<LogIndex, ChangeRefused> {
    let mut raised = Err(ChangeRefused::NotReady);
    sim.force(address, |core, time| raised = core.raise_level(time, Level::NEWEST));
    raised
}

fn levels(sim: &Sim) -> Vec<Level> {
    let level = |replica| sim.core((A, replica)).order().level();
    [ReplicaId(1), ReplicaId(2), ReplicaId(3)]
        .into_iter()
        .map(level)
        .collect()
}

#[test]
fn machine_is_told_the_level_of_each_entry_and_rows_keep_it() {
    let open = Record::SessionOpen {
        session: SessionId(7),
        timestamp: Timestamp(1),
    };
    let raise = |level| Record::Level { level: Level(level) };
    let records = [open, single(1), raise(2), single(2), raise(1), single(3)];
    let (mut order, mut machine) = (OrderState::new(A), Levels::default());
    for (index, record) in (1..).map(LogIndex).zip(&records) {
        order.apply(index, record, &mut machine);
    }
    assert_eq!(machine.0, [Level(1), Level(2), Level(2)], "the level never falls");
    let rows = order
        .drain_changes()
        .into_iter()
        .filter_map(|(key, value)| Some((key, value?)));
    let loaded = OrderState::load(A, rows).unwrap();
    assert_eq!((loaded.level(), loaded.digest()), (Level(2), order.digest()));
}

#[test]
fn raised_level_reaches_all_members_and_outlives_their_restarts() {
    let mut sim = Sim::new(1, Options::calm(&[3]));
    sim.settle();
    assert_eq!(levels(&sim), [Level::FIRST; 3]);
    let primary = sim.primary(A).unwrap();
    let follower: Address = sim
        .replicas(A)
        .into_iter()
        .map(|replica| (A, replica))
        .find(|&other| other != primary)
        .unwrap();
    assert!(matches!(
        raise(&mut sim, follower),
        Err(ChangeRefused::NotPrimary { .. })
    ));
    raise(&mut sim, primary).unwrap();
    sim.run_for_ms(2_000);
    assert_eq!(levels(&sim), [Level::NEWEST; 3]);
    sim.crash(primary);
    sim.restart(primary);
    sim.settle();
    assert_eq!(levels(&sim), [Level::NEWEST; 3]);
}

/// The first entry of the log says it, and no configuration that is read later.
#[test]
fn group_is_founded_at_the_level_that_its_first_primary_is_told() {
    let now = Time(1_000_000_000);
    let mut config = Config::new(A, ReplicaId(1), [(A, vec![ReplicaId(1)])].into());
    config.founding_level = Level::NEWEST;
    let mut core = Core::new(now, config.clone(), Durable::default(), OrderState::new(A)).unwrap();
    core.handle_timeout(now);
    let mut durable = Durable::default();
    while let Some(output) = core.poll_output() {
        let Output::Persist { token, writes } = output else {
            continue;
        };
        durable.entries.extend(writes.append);
        durable.promised = writes.promised.unwrap_or(durable.promised);
        core.handle_persisted(now, token);
        while core.apply_next(now, &mut Inert::default()).is_some() {}
    }
    assert_eq!(core.order().level(), Level::NEWEST);
    assert_eq!(
        Record::decode(&durable.entries[0].record).unwrap(),
        Record::Level { level: Level::NEWEST }
    );
    config.founding_level = Level::FIRST;
    let mut again = Core::new(now, config, durable, OrderState::new(A)).unwrap();
    again.restore_committed(LogIndex(1));
    while again.apply_next(now, &mut Inert::default()).is_some() {}
    assert_eq!(again.order().level(), Level::NEWEST);
}
