//! HTML building, escaping and number formatting.

use quorate_report::escape::escape_output;

/// A buffer in which an HTML report is built.
#[derive(Debug, Default)]
pub(super) struct HtmlPage {
    out: String,
    figures: u32,
}

impl HtmlPage {
    /// Appends a line of markup without escaping it.
    pub(super) fn line(&mut self, markup: &str) {
        self.out.push_str(markup);
        self.out.push('\n');
    }

    /// Opens a `<figure>` with a caption, a legend and an SVG plot with an accessible title. The size is in SVG units.
    pub(super) fn open_plot(
        &mut self,
        class: &str,
        caption: &str,
        subtitle: &str,
        legend: &str,
        (width, height): (f64, f64),
    ) {
        self.figures += 1;
        let number = self.figures;
        let class = if class.is_empty() { String::new() } else { format!(" class=\"{class}\"") };
        self.line(&format!("<figure{class}>"));
        self.line(&format!("<figcaption>{} <small>{}</small></figcaption>", escape(caption), escape(subtitle)));
        if !legend.is_empty() {
            self.line(&format!("<ul class=\"legend\">{legend}</ul>"));
        }
        self.line(&format!(
            "<svg viewBox=\"0 0 {} {}\" role=\"img\" aria-labelledby=\"plot-{number}\">",
            coord(width),
            coord(height)
        ));
        self.line(&format!("<title id=\"plot-{number}\">{}: {}</title>", escape(caption), escape(subtitle)));
    }

    pub(super) fn close_plot(&mut self) {
        self.line("</svg>");
        self.line("</figure>");
    }

    pub(super) fn finish(self) -> String {
        self.out
    }
}

/// Returns the markup of a legend entry: a colored line or box, followed by `name`.
pub(super) fn legend_entry(class: &str, name: &str) -> String {
    let swatch = match class.starts_with('f') {
        true => format!("<rect class=\"{class}\" width=\"18\" height=\"10\"/>"),
        false => format!("<line class=\"line {class}\" x1=\"0\" y1=\"5\" x2=\"18\" y2=\"5\"/>"),
    };
    format!("<li><svg viewBox=\"0 0 18 10\" aria-hidden=\"true\">{swatch}</svg>{}</li>", escape(name))
}

/// Escapes text for HTML and XML, including characters that are forbidden or could disguise the text.
pub(super) fn escape(raw: &str) -> String {
    let mut out = String::with_capacity(raw.len());
    for c in escape_output(raw.as_bytes()).chars() {
        match c {
            '&' => out.push_str("&amp;"),
            '<' => out.push_str("&lt;"),
            '>' => out.push_str("&gt;"),
            '"' => out.push_str("&quot;"),
            '\'' => out.push_str("&#39;"),
            // Two code points that XML forbids.
            '\u{fffe}' | '\u{ffff}' => out.push('\u{fffd}'),
            // Other non-ASCII characters need no escaping, because the page declares UTF-8.
            c => out.push(c),
        }
    }
    out
}

/// Formats an SVG coordinate with at most one decimal. Non-finite values become 0.
pub(super) fn coord(value: f64) -> String {
    let value = if value.is_finite() { value } else { 0.0 };
    let out = format!("{value:.1}");
    match out.strip_suffix(".0") {
        Some("-0") => "0".to_owned(),
        Some(integer) => integer.to_owned(),
        None => out,
    }
}

/// Formats a number with about three significant digits and a `k` or `M` suffix, such as `12.3k`.
pub(super) fn format_compact(value: f64) -> String {
    if !value.is_finite() {
        return "0".to_owned();
    }
    let (value, unit) = match value.abs() {
        size if size >= 999_500.0 => (value / 1e6, "M"),
        size if size >= 9995.0 => (value / 1e3, "k"),
        _ => (value, ""),
    };
    let decimals = match value.abs() {
        size if size >= 100.0 || size.fract() < 1e-9 => 0,
        size if size >= 10.0 => 1,
        size if size >= 0.1 => 2,
        _ => 3,
    };
    let formatted = format!("{value:.decimals$}");
    let trimmed =
        if formatted.contains('.') { formatted.trim_end_matches('0').trim_end_matches('.') } else { &formatted };
    format!("{trimmed}{unit}")
}

/// Formats a number of microseconds as milliseconds, without the unit.
pub(super) fn format_millis(us: f64) -> String {
    format_compact(us / 1000.0)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn escape_neutralizes_markup_and_control_characters() {
        assert_eq!(escape("<b a=\"1\">'x' & y</b>"), "&lt;b a=&quot;1&quot;&gt;&#39;x&#39; &amp; y&lt;/b&gt;");
        assert_eq!(escape("a\0b\x1b[31m\u{202e}c"), r"a\x00b\x1b[31m\u202ec");
        assert_eq!(escape("Gr\u{fc}n"), "Gr\u{fc}n");
    }

    #[test]
    fn numbers_format_compactly_and_non_finite_become_zero() {
        for (value, formatted) in [
            (0.0, "0"),
            (0.05, "0.05"),
            (0.25, "0.25"),
            (1.5, "1.5"),
            (12.34, "12.3"),
            (100.0, "100"),
            (9000.0, "9000"),
            (9999.0, "10k"),
            (12_345.0, "12.3k"),
            (2_000_000.0, "2M"),
            (f64::NAN, "0"),
            (f64::INFINITY, "0"),
        ] {
            assert_eq!(format_compact(value), formatted);
        }
        assert_eq!(
            (coord(1.04), coord(f64::NAN), coord(-0.01), coord(12.0)),
            ("1".into(), "0".into(), "0".into(), "12".into())
        );
    }
}
