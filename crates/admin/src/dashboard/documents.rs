//! Shows the start of a JSON document. A large document is read value by value, so that no node serializes
//! all of it.
//!
//! The result is text, because a browser would round large integers and reorder members.

use serde_json::{Value as Json, json};

use super::client::InProcessClient;
use super::preview::Preview;
use super::replies::{show, show_start};

/// A value up to this size is read with one JSON.GET.
const WHOLE_BYTES_MAX: i64 = 256 << 10;
/// Reading stops at this length of compact text, or after [`VALUES_MAX`] values.
const TEXT_BYTES_MAX: usize = 16 << 10;
const VALUES_MAX: usize = 100;
/// JSON.OBJKEYS has no pages, so a large object with more members is only summarized.
const MEMBERS_MAX: i64 = 20_000;
const INDENTED_BYTES_MAX: usize = 128 << 10;

/// What remains to be written.
enum Step {
    /// The text before a value, and the value's path.
    Value(String, String),
    Close(char),
}

struct Reader<'a> {
    client: &'a mut InProcessClient,
    key: &'a [u8],
    text: String,
    /// The next step is last.
    steps: Vec<Step>,
    is_cut: bool,
}

/// The indented text, and whether anything is omitted.
pub(super) async fn describe(client: &mut InProcessClient, key: &[u8]) -> anyhow::Result<Json> {
    let steps = vec![Step::Value(String::new(), "$".to_owned())];
    let (mut reader, mut values) = (Reader { client, key, text: String::new(), steps, is_cut: false }, 0);
    while let Some(step) = reader.steps.pop() {
        match step {
            Step::Close(bracket) => reader.text.push(bracket),
            Step::Value(..) if values == VALUES_MAX || reader.text.len() >= TEXT_BYTES_MAX => reader.stop(),
            Step::Value(before, path) => {
                values += 1;
                reader.text.push_str(&before);
                reader.value(&path).await?;
            }
        }
    }
    let text = indented(&reader.text);
    Ok(json!({ "is_cut": reader.is_cut || text.len() >= INDENTED_BYTES_MAX, "value": text }))
}

impl Reader<'_> {
    fn stop(&mut self) {
        self.text.push('…');
        self.steps.clear();
        self.is_cut = true;
    }

    /// The reply of a command for the only match of `path`.
    async fn query(&mut self, command: &str, path: &str) -> anyhow::Result<Preview> {
        let line: Vec<_> = command.split(' ').map(str::as_bytes).chain([self.key, path.as_bytes()]).collect();
        Ok(match self.client.call(&line).await? {
            Preview::Array(mut matches, _) => matches.pop().unwrap_or(Preview::Null),
            reply => reply,
        })
    }

    async fn value(&mut self, path: &str) -> anyhow::Result<()> {
        if let Preview::Int(..=WHOLE_BYTES_MAX) = self.query("JSON.DEBUG MEMORY", path).await? {
            return self.whole(path).await;
        }
        if let Preview::Int(length) = self.query("JSON.ARRLEN", path).await? {
            self.open(['[', ']'], (0..length).map(|at| (String::new(), format!("{path}[{at}]"))));
            return Ok(());
        }
        let summary = match self.query("JSON.OBJLEN", path).await? {
            Preview::Int(..=MEMBERS_MAX) => return self.object(path).await,
            Preview::Int(members) => format!("… (an object with {members} members)"),
            _ => match self.query("JSON.STRLEN", path).await? {
                Preview::Int(length) => format!("… (a string of {length} bytes)"),
                // It was deleted meanwhile, or its name is truncated.
                _ => "…".to_owned(),
            },
        };
        self.text.push_str(&summary);
        self.is_cut = true;
        Ok(())
    }

    async fn whole(&mut self, path: &str) -> anyhow::Result<()> {
        match self.query("JSON.GET", path).await? {
            // The text is an array of the matches.
            Preview::Bulk(start, length) if length > 2 => {
                self.text.push_str(&show_start(&start[1..], length - 2));
                if start.len() < length - 1 {
                    self.stop();
                }
            }
            _ => self.stop(),
        }
        Ok(())
    }

    async fn object(&mut self, path: &str) -> anyhow::Result<()> {
        let names = self.query("JSON.OBJKEYS", path).await?;
        let members = names.as_array().unwrap_or_default().iter().map(|name| {
            let name = name.whole().map_or_else(|| "…".to_owned(), show);
            // A path has fewer escapes than a JSON string.
            let escaped = name.replace('\\', "\\\\").replace('"', "\\\"");
            (format!("{}:", Json::from(name)), format!("{path}[\"{escaped}\"]"))
        });
        self.open(['{', '}'], members);
        Ok(())
    }

    /// Starts an array or object. Its first [`VALUES_MAX`] children suffice, because reading stops before the
    /// last of them.
    fn open(&mut self, [open, close]: [char; 2], children: impl Iterator<Item = (String, String)>) {
        self.text.push(open);
        self.steps.push(Step::Close(close));
        let first = self.steps.len();
        for (at, (label, path)) in children.take(VALUES_MAX).enumerate() {
            self.steps.push(Step::Value(if at == 0 { label } else { format!(",{label}") }, path));
        }
        self.steps[first..].reverse();
    }
}

/// Indents compact JSON text, which may end anywhere.
fn indented(compact: &str) -> String {
    let (mut out, mut depth, mut is_in_string) = (String::new(), 0_usize, false);
    let mut rest = compact.chars().peekable();
    while let Some(next) = rest.next().filter(|_| out.len() < INDENTED_BYTES_MAX) {
        if !is_in_string && matches!(next, ']' | '}') {
            depth = depth.saturating_sub(1);
            new_line(&mut out, depth);
        }
        out.push(next);
        match next {
            '"' => is_in_string = !is_in_string,
            '\\' => out.extend(rest.next()),
            _ if is_in_string => {}
            '[' | '{' if matches!(rest.peek(), Some(']' | '}')) => out.extend(rest.next()),
            '[' | '{' => {
                depth += 1;
                new_line(&mut out, depth);
            }
            ',' => new_line(&mut out, depth),
            ':' => out.push(' '),
            _ => {}
        }
    }
    out
}

fn new_line(out: &mut String, depth: usize) {
    out.push('\n');
    out.extend(std::iter::repeat_n("  ", depth));
}
