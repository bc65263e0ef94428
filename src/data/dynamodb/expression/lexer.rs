//! The tokens of an expression.

/// The words that are syntax in every expression. `REMOVE` is not among them, because it is not a reserved word.
const KEYWORDS: [&str; 8] = ["ADD", "AND", "BETWEEN", "DELETE", "IN", "NOT", "OR", "SET"];

/// The kind of a [`Token`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum TokenKind {
    /// The name of an attribute or a function.
    Identifier,
    /// `#name`.
    NamePlaceholder,
    /// `:value`.
    ValuePlaceholder,
    /// A list index.
    Integer,
    /// A keyword, an operator, or any other character. The parser matches these by their text.
    Symbol,
}

/// A part of an expression.
#[derive(Debug, Clone, Copy)]
pub(super) struct Token<'a> {
    pub(super) kind: TokenKind,
    pub(super) text: &'a str,
    /// The offset of `text` in the expression.
    pub(super) start: usize,
}

/// Returns whether `c` may follow the first character of an identifier or a placeholder.
pub(super) fn is_word_char(c: char) -> bool {
    c.is_ascii_alphanumeric() || c == '_'
}

/// Splits an expression into tokens. An invalid character becomes a symbol that no rule of the grammar accepts.
pub(super) fn tokenize(expression: &str) -> Vec<Token<'_>> {
    let mut tokens = Vec::new();
    let mut rest = expression;
    loop {
        rest = rest.trim_start_matches([' ', '\t', '\r', '\n']);
        let mut chars = rest.chars();
        let Some(first) = chars.next() else { return tokens };
        let tail = chars.as_str();
        let after_word = tail.trim_start_matches(is_word_char);
        let (mut kind, after) = match first {
            'a'..='z' | 'A'..='Z' => (TokenKind::Identifier, after_word),
            '#' if after_word.len() < tail.len() => (TokenKind::NamePlaceholder, after_word),
            ':' if after_word.len() < tail.len() => (TokenKind::ValuePlaceholder, after_word),
            '0' => (TokenKind::Integer, tail),
            '1'..='9' => (TokenKind::Integer, tail.trim_start_matches(|c: char| c.is_ascii_digit())),
            '<' => (TokenKind::Symbol, tail.strip_prefix(['=', '>']).unwrap_or(tail)),
            '>' => (TokenKind::Symbol, tail.strip_prefix('=').unwrap_or(tail)),
            _ => (TokenKind::Symbol, tail),
        };
        let text = &rest[..rest.len() - after.len()];
        if KEYWORDS.iter().any(|keyword| keyword.eq_ignore_ascii_case(text)) {
            kind = TokenKind::Symbol;
        }
        tokens.push(Token { kind, text, start: expression.len() - rest.len() });
        rest = after;
    }
}
