//! The static files of the console, which are embedded in the binary. The scripts are ES modules that
//! browsers load as they are.

const HTML: &str = "text/html; charset=utf-8";
const CSS: &str = "text/css; charset=utf-8";
const SCRIPT: &str = "text/javascript; charset=utf-8";

macro_rules! embed {
    ($name:literal, $kind:expr) => {
        (concat!("/dashboard/", $name), $kind, include_str!(concat!("web/", $name)))
    };
}

/// The path, content type and contents of each file.
const FILES: &[(&str, &str, &str)] = &[
    ("/dashboard", HTML, include_str!("web/page.html")),
    embed!("page.css", CSS),
    embed!("page.js", SCRIPT),
    embed!("api.js", SCRIPT),
    embed!("chart.js", SCRIPT),
    embed!("cluster.js", SCRIPT),
    embed!("dom.js", SCRIPT),
    embed!("format.js", SCRIPT),
    embed!("indexes.js", SCRIPT),
    embed!("jobs.js", SCRIPT),
    embed!("keys.js", SCRIPT),
    embed!("metrics.js", SCRIPT),
    embed!("overview.js", SCRIPT),
    embed!("queues.js", SCRIPT),
    embed!("regions.js", SCRIPT),
    embed!("samples.js", SCRIPT),
    embed!("shards.js", SCRIPT),
    embed!("sign-in.js", SCRIPT),
    embed!("storage.js", SCRIPT),
];

/// The content type and the contents of the file at this path.
pub(super) fn find(path: &str) -> Option<(&'static str, &'static str)> {
    FILES.iter().find(|(name, ..)| *name == path).map(|(_, kind, text)| (*kind, *text))
}
