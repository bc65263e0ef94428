//! "Did you mean" suggestions for mistyped names.

/// Minimum Jaro-Winkler similarity (0 to 1) for a word to be suggested.
const SIMILARITY_MIN: f64 = 0.8;

/// Minimum input length for a single edit to count as a typo. Shorter words resemble each other by chance.
const TYPO_LEN_MIN: usize = 3;

/// Returns the candidate most similar to `input`, or `None` if no candidate is similar enough.
pub(crate) fn nearest<'a>(input: &str, candidates: impl IntoIterator<Item = &'a str>) -> Option<&'a str> {
    // Jaro-Winkler gives a low score to swapped letters in a short word, so also accept any single edit.
    let is_typo = |word: &str| input.len() >= TYPO_LEN_MIN && strsim::osa_distance(input, word) == 1;
    candidates
        .into_iter()
        .map(|word| (strsim::jaro_winkler(input, word), word))
        .filter(|(score, word)| *score >= SIMILARITY_MIN || is_typo(word))
        .max_by(|a, b| a.0.total_cmp(&b.0))
        .map(|(_, word)| word)
}

/// Returns an error message that lists the valid values and, if possible, suggests the one closest to `input`.
pub(crate) fn unknown_value_message(input: &str, candidates: &[&str]) -> String {
    let quoted: Vec<String> = candidates.iter().map(|word| format!("\"{word}\"")).collect();
    match nearest(input, candidates.iter().copied()) {
        Some(word) => format!("did you mean \"{word}\"? expected one of {}", quoted.join(", ")),
        None => format!("expected one of {}", quoted.join(", ")),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn nearest_matches_typos_but_not_unrelated_words() {
        let candidates = ["durability", "data_dir", "listen"];
        assert_eq!(nearest("durabilty", candidates), Some("durability"));
        assert_eq!(nearest("datadir", candidates), Some("data_dir"));
        assert_eq!(nearest("zookeeper", candidates), None);
        assert_eq!(nearest("tsl", ["off", "tls"]), Some("tls"));
        assert_eq!(nearest("x", ["off", "os"]), None);
    }
}
