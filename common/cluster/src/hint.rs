//! Suggests the name that a mistyped word may have meant, by edit distance.

/// The candidate nearest to a word, if one is near enough to be meant.
pub fn nearest<'a>(word: &str, candidates: impl IntoIterator<Item = &'a str>) -> Option<&'a str> {
    let limit = (word.chars().count() / 3).max(2);
    candidates
        .into_iter()
        .map(|candidate| (strsim::levenshtein(word, candidate), candidate))
        // A word that differs from a candidate in more than half of its letters is no typo of it.
        .filter(|&(distance, candidate)| distance <= limit && distance * 2 <= candidate.chars().count())
        .min_by_key(|&(distance, _)| distance)
        .map(|(_, candidate)| candidate)
}

/// `; did you mean "x"?`, or nothing.
pub fn suggestion<'a>(word: &str, candidates: impl IntoIterator<Item = &'a str>) -> String {
    nearest(word, candidates).map_or_else(String::new, |candidate| format!("; did you mean {candidate:?}?"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn nearest_finds_typos_and_not_strangers() {
        let keys = ["bucket", "name", "address", "region"];
        assert_eq!(nearest("buckets", keys), Some("bucket"));
        assert_eq!(nearest("adress", keys), Some("address"));
        assert_eq!(nearest("nmae", keys), Some("name"));
        assert_eq!(nearest("voters", keys), None);
        assert_eq!(nearest("eu", ["us", "ap"]), None);
        assert_eq!(nearest("foo", ["log", "region"]), None);
        assert_eq!(nearest("eu-11", ["us-1", "eu-1", "ap-1"]), Some("eu-1"));
    }
}
