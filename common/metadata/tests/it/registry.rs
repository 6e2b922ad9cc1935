//! The kinds of recorded commands, between programs of level 7 and later ones.

use metadata::wire::op::FsOp;
use metadata::wire::read::{ReadAnswer, ReadOp};
use metadata::wire::registry::{CommandKind, CommandRecord, Record, Registry, RegistryChange, Subject};
use multicast::ids::{GroupId, Level, SessionId};

use crate::support::Cluster;

const TYPED: ReadOp = ReadOp::TypedRegistry { known: 0, after: None };

fn command(line: &str) -> CommandRecord {
    CommandRecord {
        words: line.split(' ').map(String::from).collect(),
        ..CommandRecord::default()
    }
}

fn update(record: Record) -> FsOp {
    FsOp::Register(Box::new(RegistryChange {
        subject: record.subject(),
        expected: None,
        next: Some(record),
    }))
}

fn read_back(record: Record, read: &ReadOp) -> Registry {
    let mut cluster = Cluster::new(1);
    cluster.open_session(SessionId(1));
    cluster.submit(SessionId(1), &update(record)).unwrap();

    let Ok(ReadAnswer::Registry(page)) = cluster.read(GroupId::GLOBAL, read) else {
        panic!("no registry")
    };
    Registry {
        version: page.version,
        entries: page
            .entries
            .into_iter()
            .map(|entry| (entry.record.subject(), entry))
            .collect(),
    }
}

#[test]
fn kind_does_not_depend_on_the_command_line() {
    let registry = read_back(
        Record::TypedCommand(CommandKind::Membership, command("rebalance")),
        &TYPED,
    );
    assert_eq!(registry.commands().next().unwrap().kind, CommandKind::Membership);
}

#[test]
fn level_7_neither_logs_nor_reads_a_kind() {
    let record = Record::TypedCommand(CommandKind::Bucket, command("region set us"));
    assert_eq!(update(record.clone()).level(), Level(8));
    assert_eq!(update(record.clone().without_kind()).level(), Level(7));

    let registry = read_back(record, &ReadOp::Registry { known: 0, after: None });
    assert_eq!(
        registry.entries[&Subject::Command(0)].record,
        Record::Command(command("region set us"))
    );
}

#[test]
fn commands_of_level_7_have_their_kinds() {
    for (line, kind) in [
        ("region set us", CommandKind::Bucket),
        ("region failover us", CommandKind::Membership),
        ("node drain us-1", CommandKind::Membership),
        ("place set /a --survive us,eu,ap", CommandKind::Membership),
        ("place set /a --group us", CommandKind::Data),
    ] {
        assert_eq!(
            read_back(Record::Command(command(line)), &TYPED)
                .commands()
                .next()
                .unwrap()
                .kind,
            kind,
            "{line}"
        );
    }
}
