//! Embeds the Lua files from which a node builds the scripts that it sends or stores.
//!
//! Released files contain these scripts, and a node recognizes them by their bytes. So the bytes must never
//! change, while comments may. [`emit`] drops blank lines and comment lines, and joins the other lines as the
//! [`Layout`] says. Several files count as one text.
//!
//! A comment needs a line of its own, because it would otherwise hide the rest of a one-line script.

/// How the lines of code are joined. Nothing follows the last one.
#[derive(Clone, Copy, Debug)]
pub enum Layout {
    /// Each is trimmed, and they are joined with one space. A file may break a line at any space, also within
    /// a string.
    OneLine,
    /// Each keeps its indentation, and they are joined with a line feed.
    Lines,
}

/// Writes as much of the script for `text` as fits into `out`, and returns its whole length.
pub const fn emit(mut text: &[u8], layout: Layout, out: &mut [u8]) -> usize {
    let mut len = 0;
    while !text.is_empty() {
        let mut line_len = 1;
        while line_len < text.len() && text[line_len - 1] != b'\n' {
            line_len += 1;
        }
        let line;
        (line, text) = text.split_at(line_len);
        if matches!(line.trim_ascii(), [] | [b'-', b'-', ..]) {
            continue;
        }

        let (separator, code) = match layout {
            Layout::OneLine => (b" ", line.trim_ascii()),
            Layout::Lines => (b"\n", line.trim_ascii_end()),
        };
        if len > 0 {
            len = put(separator, out, len);
        }
        len = put(code, out, len);
    }
    len
}

/// Copies `bytes` to the position `at` if they fit, and returns their end.
const fn put(bytes: &[u8], out: &mut [u8], at: usize) -> usize {
    let end = at + bytes.len();
    if end <= out.len() {
        out.split_at_mut(end).0.split_at_mut(at).1.copy_from_slice(bytes);
    }
    end
}

/// The script for a [`Layout`] and one or more Lua files, as a constant `&[u8]`. Paths are relative to the
/// calling file.
#[macro_export]
macro_rules! embed_lua {
    ($layout:ident, $($path:literal),+ $(,)?) => {{
        use $crate::embed::{Layout, emit};

        const TEXT: &[u8] = concat!($(include_str!($path), "\n"),+).as_bytes();
        const LEN: usize = emit(TEXT, Layout::$layout, &mut []);
        const SCRIPT: [u8; LEN] = {
            let mut script = [0; LEN];
            emit(TEXT, Layout::$layout, &mut script);
            script
        };
        &SCRIPT
    }};
}
