//! Chooses the paths that are copied, and that may be deleted.

use std::str::FromStr;

use glob::MatchOptions;

/// A shell pattern for a name or, if it has a slash inside, for a path from the top. A slash at its end limits it to
/// directories.
#[derive(Clone, Debug)]
pub struct Pattern {
    glob: glob::Pattern,
    /// True if the pattern applies to the whole path, false if only to its last name.
    is_path: bool,
    needs_directory: bool,
}

impl FromStr for Pattern {
    type Err = String;

    fn from_str(text: &str) -> Result<Pattern, String> {
        let stem = text.trim_end_matches('/');
        let glob = glob::Pattern::new(stem.strip_prefix("./").unwrap_or(stem).trim_start_matches('/'));
        let glob = glob.map_err(|error| format!("{}; write a pattern such as '*.tmp' or 'logs/**/*.gz'", error.msg))?;
        Ok(Pattern {
            glob,
            is_path: stem.contains('/'),
            needs_directory: text.ends_with('/'),
        })
    }
}

impl Pattern {
    fn matches(&self, path: &str, is_directory: bool) -> bool {
        let subject = if self.is_path {
            path
        } else {
            path.rsplit('/').next().unwrap_or(path)
        };
        let options = MatchOptions {
            require_literal_separator: true,
            ..MatchOptions::new()
        };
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
    /// True if the copy covers this path. Only `exclude` applies to a directory, since any directory may contain
    /// included files. The caller must not descend into a directory that is not admitted.
    pub(crate) fn admits(&self, path: &[u8], is_directory: bool) -> bool {
        let path = String::from_utf8_lossy(path);
        let includes = |pattern: &Pattern| {
            pattern.matches(&path, false)
                || path
                    .match_indices('/')
                    .any(|(end, _)| pattern.matches(&path[..end], true))
        };
        !self.exclude.iter().any(|pattern| pattern.matches(&path, is_directory))
            && (is_directory || self.include.is_empty() || self.include.iter().any(includes))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A slash at the end of a path marks a directory.
    fn admitted<'a>(include: &[&str], exclude: &[&str], paths: &'a str) -> Vec<&'a str> {
        let parse = |texts: &[&str]| {
            texts
                .iter()
                .map(|text| text.parse().expect("a valid pattern"))
                .collect()
        };
        let filter = Filter {
            include: parse(include),
            exclude: parse(exclude),
        };
        paths
            .split(' ')
            .filter(|path| filter.admits(path.trim_end_matches('/').as_bytes(), path.ends_with('/')))
            .collect()
    }

    #[test]
    fn a_name_matches_at_any_depth_and_a_path_from_the_top() {
        assert_eq!(admitted(&[], &["*.tmp"], "a.tmp d/.tmp d/b.tmp/ a.tmpl"), ["a.tmpl"]);
        for pattern in ["/build", "./build"] {
            assert_eq!(admitted(&[], &[pattern], "build build/ d/build"), ["d/build"]);
        }
        assert_eq!(
            admitted(&[], &["a/*.o"], "a/x.o a/b/x.o b/a/x.o"),
            ["a/b/x.o", "b/a/x.o"]
        );
        assert_eq!(admitted(&[], &["a/**/*.o"], "a/x.o a/b/x.o b/a/x.o"), ["b/a/x.o"]);
        assert_eq!(admitted(&[], &["cache/"], "cache cache/ d/cache/"), ["cache"]);
    }

    #[test]
    fn includes_choose_files_and_excludes_win() {
        let paths = "a.jpg a.txt other/ raw x/raw/b.txt x/raw/old.txt old.jpg";
        assert_eq!(
            admitted(&["*.jpg", "raw/"], &["old.*"], paths),
            ["a.jpg", "other/", "x/raw/b.txt"]
        );
    }

    #[test]
    fn odd_names_are_matched_and_bad_patterns_refused() {
        let filter = Filter {
            include: Vec::new(),
            exclude: vec!["*.tmp".parse().expect("a valid pattern")],
        };
        assert!(!filter.admits(b"\xff\n.tmp", false));
        assert!(
            "[a".parse::<Pattern>()
                .expect_err("an open bracket")
                .contains("write a pattern")
        );
    }
}
