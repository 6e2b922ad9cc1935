//! The content type of an object that has none stored.

/// Guesses the type from the extension of the object's key. A key that ends in `/` stands for a directory.
pub fn of_key(key: &str) -> &'static str {
    if key.ends_with('/') {
        return "application/x-directory";
    }
    mime_guess::from_path(key).first_raw().unwrap_or("binary/octet-stream")
}

#[cfg(test)]
mod tests {
    #[test]
    fn only_the_last_extension_of_the_last_name_counts() {
        let unknown = "binary/octet-stream";
        assert_eq!(
            ["a/b.min.JS", "a.html/b", "a/.html", "html", "a.html/"].map(super::of_key),
            ["text/javascript", unknown, unknown, unknown, "application/x-directory"]
        );
    }
}
