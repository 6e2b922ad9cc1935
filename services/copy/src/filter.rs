//! Chooses the paths that are copied, and that may be deleted.

use std::str::FromStr;

use glob::MatchOptions;

/// A shell pattern for a name or, if it has a slash inside, for a path from the top. A slash at its end limits it to
/// directories.
#[derive(Clone, Debug)]
pub struct Pattern {
    glob: glob::Pattern,
    is_path: bool,
    needs_directory: bool,
}

impl FromStr for Pattern {
    type Err = String;

    fn from_str(text: &str) -> Result<Pattern, String> {
        let stem = text.trim_end_matches('/');
        let glob = glob::Pattern::new(stem.strip_prefix("./").unwrap_or(stem).trim_start_matches('/'));
        let glob = glob.map_err(|error| format!("{}; write a pattern such as '*.tmp' or 'logs/**/*.gz'", error.msg))?;
        Ok(Pattern { glob, is_path: stem.contains('/'), needs_directory: text.ends_with('/') })
    }
}

impl Pattern {
    fn matches(&self, path: &str, is_directory: bool) -> bool {
        let subject = if self.is_path { path } else { path.rsplit('/').next().unwrap_or(path) };
        let options = MatchOptions { require_literal_separator: true, ..MatchOptions::new() };
        (is_directory || !self.needs_directory) && self.glob.matches_with(subject, options)
    }
}

/// The paths that a copy is about.
#[derive(Clone, Debug, Default)]
pub struct Filter {
    /// If there are any, a file or a directory above it must match one.
    pub include: Vec<Pattern>,
    /// What matches one is left out, with all below it.
    pub exclude: Vec<Pattern>,
}

impl Filter {
    pub(crate) fn admits(&self, path: &[u8], is_directory: bool) -> bool {
        let path = String::from_utf8_lossy(path);
        let includes = |pattern: &Pattern| {
            pattern.matches(&path, false) || path.match_indices('/').any(|(end, _)| pattern.matches(&path[..end], true))
        };
        !self.exclude.iter().any(|pattern| pattern.matches(&path, is_directory))
            && (is_directory || self.include.is_empty() || self.include.iter().any(includes))
    }
}
