//! The nearest of a few known words to a mistyped one.

/// From here on (Jaro-Winkler, 0 to 1) two words are near.
const SIMILARITY_MIN: f64 = 0.8;

/// Shorter words differ in one letter too easily: `os` is not a mistyped `off`.
const TYPO_LEN_MIN: usize = 3;

/// The known word that was probably meant.
pub(crate) fn nearest<'a>(input: &str, candidates: impl IntoIterator<Item = &'a str>) -> Option<&'a str> {
    // Jaro-Winkler scores two swapped letters of a short word low: one slip is always near.
    let is_typo = |word: &str| input.len() >= TYPO_LEN_MIN && strsim::osa_distance(input, word) == 1;
    candidates
        .into_iter()
        .map(|word| (strsim::jaro_winkler(input, word), word))
        .filter(|(score, word)| *score >= SIMILARITY_MIN || is_typo(word))
        .max_by(|a, b| a.0.total_cmp(&b.0))
        .map(|(_, word)| word)
}

/// What to say about a word that is none of the known ones.
pub(crate) fn unknown_value_message(input: &str, candidates: &[&str]) -> String {
    let quoted: Vec<String> = candidates.iter().map(|word| format!("\"{word}\"")).collect();
    match nearest(input, candidates.iter().copied()) {
        Some(word) => format!("did you mean \"{word}\"? it is one of {}", quoted.join(", ")),
        None => format!("use one of {}", quoted.join(", ")),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn nearest_finds_the_slip_and_not_a_stranger() {
        let candidates = ["durability", "data_dir", "listen"];
        assert_eq!(nearest("durabilty", candidates), Some("durability"));
        assert_eq!(nearest("datadir", candidates), Some("data_dir"));
        assert_eq!(nearest("zookeeper", candidates), None);
        assert_eq!(nearest("tsl", ["off", "tls"]), Some("tls"));
        assert_eq!(nearest("x", ["off", "os"]), None);
    }
}
