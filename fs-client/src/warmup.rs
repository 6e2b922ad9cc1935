//! How `globalfs warmup` talks to a mount: it reads an extended attribute of a file, whose name says what to do and
//! whose value is the result. So the mount's own cache, certificate and credentials are used.
//!
//! Each read is one *step*: it loads, checks or evicts the file's next few blobs. For example,
//! `system.globalfs.warmup.load.0` loads from offset 0, and the value says where to continue.

use datastore::Warm;

const PREFIX: &str = "system.globalfs.warmup.";
const ACTIONS: [(Warm, &str); 3] = [(Warm::Load, "load"), (Warm::Check, "check"), (Warm::Evict, "evict")];
/// The longest value.
pub const WARMED_BYTES_MAX: usize = 4096;

/// The result of one step through a file.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Warmed {
    /// The offset of the next step, if there is one.
    pub next: Option<u64>,
    /// The file's bytes in the blobs of this step. Holes and inline bytes need no cache.
    pub bytes: u64,
    /// How many of `bytes` are cached; after an eviction, how many were.
    pub cached: u64,
    /// Why some blob was left out.
    pub problem: Option<String>,
}

impl Warmed {
    /// The name of the attribute that takes one step.
    #[must_use]
    pub fn attribute(action: Warm, offset: u64) -> String {
        let name = ACTIONS
            .iter()
            .find(|(known, _)| *known == action)
            .map_or("", |(_, name)| name);
        format!("{PREFIX}{name}.{offset}")
    }

    /// The action and offset that an attribute name asks for.
    pub fn parse_attribute(name: &[u8]) -> Option<(Warm, u64)> {
        let (name, offset) = std::str::from_utf8(name.strip_prefix(PREFIX.as_bytes())?)
            .ok()?
            .split_once('.')?;
        Some((
            ACTIONS.iter().find(|(_, known)| *known == name)?.0,
            offset.parse().ok()?,
        ))
    }

    /// The value of the attribute: the four fields, separated by spaces. A `next` of zero means that there is none.
    pub fn encode(&self) -> Vec<u8> {
        let Warmed {
            next,
            bytes,
            cached,
            problem,
        } = self;
        let mut text = format!(
            "{} {bytes} {cached} {}",
            next.unwrap_or(0),
            problem.as_deref().unwrap_or_default()
        )
        .into_bytes();
        text.truncate(WARMED_BYTES_MAX);
        text
    }

    /// Reads the attribute's value.
    #[must_use]
    pub fn decode(value: &[u8]) -> Option<Warmed> {
        let text = String::from_utf8_lossy(value);
        let mut words = text.splitn(4, ' ');
        let mut number = || words.next()?.parse::<u64>().ok();
        let (next, bytes, cached) = (number()?, number()?, number()?);
        let problem = words.next().filter(|problem| !problem.is_empty()).map(str::to_owned);
        Some(Warmed {
            next: Some(next).filter(|next| *next > 0),
            bytes,
            cached,
            problem,
        })
    }
}
