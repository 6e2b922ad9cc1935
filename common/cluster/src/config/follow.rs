//! The `follow` setting of a region. A region *follows* a group if it has a learner (a non-voting replica) of it, from
//! which its mounts read.

use serde::de::Error;
use serde::{Deserialize, Deserializer, Serialize, Serializer};

/// The groups of which a region has a replica. Files write it as `false`, `true` or `"auto"`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, strum::IntoStaticStr)]
pub enum Follow {
    /// Only the groups of which an operator has put a replica there.
    #[strum(serialize = "false")]
    Nothing,
    /// Every group.
    #[strum(serialize = "true")]
    All,
    /// The groups that the servers choose, by what the region reads. In a cluster of at most three regions, and in a
    /// read-only region, this means every group.
    #[strum(serialize = "auto")]
    Auto,
}

impl Follow {
    /// The value's name on the command line.
    pub fn name(self) -> &'static str {
        self.into()
    }
}

impl From<bool> for Follow {
    fn from(follows: bool) -> Follow {
        if follows { Follow::All } else { Follow::Nothing }
    }
}

impl std::str::FromStr for Follow {
    type Err = &'static str;

    fn from_str(text: &str) -> Result<Follow, Self::Err> {
        // `region list` prints yes and no.
        match text {
            "true" | "yes" => Ok(Follow::All),
            "false" | "no" => Ok(Follow::Nothing),
            "auto" => Ok(Follow::Auto),
            _ => Err("expected true, false or auto"),
        }
    }
}

impl Serialize for Follow {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        match self {
            Follow::Auto => serializer.serialize_str(self.name()),
            _ => serializer.serialize_bool(*self == Follow::All),
        }
    }
}

impl<'de> Deserialize<'de> for Follow {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Follow, D::Error> {
        match serde_json::Value::deserialize(deserializer)? {
            serde_json::Value::Bool(follows) => Ok(follows.into()),
            word if word == "auto" => Ok(Follow::Auto),
            other => Err(D::Error::custom(format!(
                "`follow` must be true, false or \"auto\", not {other}"
            ))),
        }
    }
}
