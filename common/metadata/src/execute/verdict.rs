//! The verdict on a multi-group command. Every destination computes it with the same function from the same
//! contributions.
//!
//! A destination can check only its own rows, yet the command must execute in all destinations or in none. So each
//! sends the others a *contribution*: its refusals, and the facts that they need. The command executes if no
//! destination refuses. Otherwise the refusal whose `Rank` comes first is the outcome everywhere.

use multicast::ids::Level;

use crate::error::Error;
use crate::wire::contribution::{Contribution, Facts, Inherited, Rank, Refusal};
use crate::wire::outcome::{Errno, Fact, OpError};
use crate::wire::types::TimeNs;

/// The reason why an operation ends early.
#[derive(Debug)]
pub(crate) enum EarlyExit {
    /// The update is refused.
    Refused(Refusal),
    /// Only a part was done, and stays done: the client asks again.
    Unfinished,
    /// The store failed.
    Failed(Error),
}

impl EarlyExit {
    pub(crate) fn errno(rank: Rank, errno: Errno) -> Self {
        EarlyExit::Refused(Refusal {
            rank,
            error: OpError::Errno(errno),
        })
    }

    /// The client's expectation was outdated; `fact` corrects it.
    pub(crate) fn stale(fact: Fact) -> Self {
        EarlyExit::Refused(Refusal {
            rank: Rank::Stale,
            error: OpError::Stale(vec![fact]),
        })
    }

    /// The update cannot execute yet. It is refused as `Stale` without a correction, so the client sends it again.
    pub(crate) fn again() -> Self {
        EarlyExit::Refused(Refusal {
            rank: Rank::Stale,
            error: OpError::Stale(Vec::new()),
        })
    }
}

impl From<Error> for EarlyExit {
    fn from(error: Error) -> Self {
        EarlyExit::Failed(error)
    }
}

/// The result of an operation or of one of its checks.
pub(crate) type OpResult<T> = Result<T, EarlyExit>;

/// Records a refusal so that checking can continue: the verdict picks among all refusals by rank.
pub(crate) fn note<T>(refusals: &mut Vec<Refusal>, step: OpResult<T>) -> Result<Option<T>, Error> {
    match step {
        Ok(value) => Ok(Some(value)),
        Err(EarlyExit::Failed(error)) => Err(error),
        Err(EarlyExit::Refused(refusal)) => {
            refusals.push(refusal);
            Ok(None)
        }
        Err(EarlyExit::Unfinished) => {
            refusals.push(Refusal {
                rank: Rank::Stale,
                error: OpError::Stale(Vec::new()),
            });
            Ok(None)
        }
    }
}

/// The merged contributions of all destinations when none refuses.
#[derive(Debug)]
pub(crate) struct Agreement {
    pub(crate) time: TimeNs,
    /// The lowest of the destinations' levels, so the same in all of them: behaviour that differs from the first
    /// release must be conditional on it.
    pub(crate) level: Level,
    pub(crate) inherited: Inherited,
    pub(crate) facts: Facts,
}

/// Computes the verdict: the merged contributions, or the refusal that takes precedence.
pub(crate) fn join(time: TimeNs, contributions: Vec<Contribution>) -> Result<Agreement, OpError> {
    let level = contributions
        .iter()
        .map(|contribution| contribution.level)
        .min()
        .unwrap_or_default();
    let mut agreement = Agreement {
        time,
        level,
        inherited: Inherited::default(),
        facts: Facts::default(),
    };
    let mut refusals = Vec::new();
    for contribution in contributions {
        agreement.facts.extend(contribution.facts);
        if contribution.inherited != Inherited::default() {
            agreement.inherited = contribution.inherited;
        }
        refusals.extend(contribution.refusals);
    }
    match refusals.iter().map(|refusal| refusal.rank).min() {
        None => Ok(agreement),
        Some(rank) => Err(first_of(rank, refusals)),
    }
}

/// The error of the first refusal of this rank. `Stale` refusals are merged, so that the client gets all corrections at
/// once.
fn first_of(rank: Rank, refusals: Vec<Refusal>) -> OpError {
    let mut facts = Vec::new();
    for refusal in refusals.into_iter().filter(|refusal| refusal.rank == rank) {
        match refusal.error {
            OpError::Stale(more) => facts.extend(more),
            error => return error,
        }
    }
    OpError::Stale(facts)
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use bytes::Bytes;

    use super::*;
    use crate::wire::codec::{decode_contribution, encode_contribution};

    #[test]
    fn verdict_is_that_of_the_lowest_level_and_the_first_keeps_its_bytes() {
        let at = |level| Contribution {
            level,
            ..Contribution::default()
        };
        let encoded = [at(Level::FIRST), at(Level::NEWEST)].map(|contribution| encode_contribution(&contribution));
        assert_eq!(
            (encoded[0][0], encoded[1][0]),
            (2, 3),
            "programs of the first release read only the former"
        );
        let decoded = encoded.map(|bytes| decode_contribution(&bytes).unwrap());
        assert_eq!(decoded, [at(Level::FIRST), at(Level::NEWEST)]);
        assert_eq!(join(TimeNs(1), decoded.to_vec()).unwrap().level, Level::FIRST);
        assert_eq!(join(TimeNs(1), vec![at(Level::NEWEST)]).unwrap().level, Level::NEWEST);
        for (policy, version) in [(None, 3), (Some(Bytes::from_static(b"policy")), 4)] {
            let inherited = Inherited {
                default_acl: Some(Bytes::from_static(b"list")),
                policy,
            };
            let part = Contribution {
                inherited,
                ..at(Level::NEWEST)
            };
            let encoded = encode_contribution(&part);
            assert_eq!((encoded[0], decode_contribution(&encoded).unwrap()), (version, part));
        }
    }
}
