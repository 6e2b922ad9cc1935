//! `globalfs group list`.

use admin::group::list::{self, Listing, Row};
use admin::operator::Operator;
use cluster::config::Group;
use cluster::error::Result;
use serde_json::{Value, json};

use crate::exit::Exit;
use crate::output::{Table, red, say, say_all, yellow};

/// Shows all groups, or the one named `only`. Exits with [`Exit::Problems`] if a member is missing or *quarantined*,
/// that is, out of service because its state differs from a quorum's.
pub async fn run(operator: &Operator<'_>, only: Option<&str>, json: bool) -> Result<Exit> {
    let Listing {
        groups: rows,
        is_reachable,
        is_well,
    } = list::list(operator, only).await?;
    match json {
        true => {
            let groups: Vec<Value> = rows
                .iter()
                .map(|(group, rows)| list::group_json(operator, group, rows))
                .collect();
            say!("{}", json!({ "schema": 1, "groups": groups }));
        }
        false => say_all(&table(operator, &rows)),
    }
    Ok(match (is_reachable, is_well) {
        (false, _) => Exit::Unavailable,
        (true, true) => Exit::Done,
        (true, false) => Exit::Problems,
    })
}

fn table(operator: &Operator<'_>, groups: &[(&Group, Vec<Row>)]) -> String {
    // Columns 5 and 6, `applied` and `lag`, hold numbers and are therefore aligned to the right.
    let mut table = Table::new(["group", "node", "region", "member", "state", "applied", "lag"]).right(&[5, 6]);
    let number = |value: Option<u64>| value.map_or_else(|| "-".into(), |value| value.to_string());
    for (group, rows) in groups {
        if rows.is_empty() {
            table.row(vec![group.name.clone(), red("no replica answers")]);
        }
        for row in rows {
            let region = operator
                .cluster
                .nodes
                .iter()
                .find(|node| node.id == row.node)
                .map(|node| node.region.clone());
            let state = if row.is_well {
                row.state.clone()
            } else {
                yellow(&row.state)
            };
            table.row(vec![
                group.name.clone(),
                operator.name(row.node),
                region.unwrap_or_default(),
                row.role.clone(),
                state,
                number(row.applied),
                number(row.lag),
            ]);
        }
    }
    table.render()
}
