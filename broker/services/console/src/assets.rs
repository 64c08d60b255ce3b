//! The files of the page, embedded in the binary.
//!
//! A request must name an entry of [`ALL`] exactly, so no path ever reaches the file system. Browsers cache a file and
//! revalidate it by its `ETag` on each use, so a new release is visible at once.

use std::sync::LazyLock;

use bytes::Bytes;
use data_encoding::HEXLOWER;
use http::{HeaderValue, StatusCode, header};
use ring::digest;

use crate::reply::Reply;

/// A file of the page.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Asset {
    /// Its path below `/console/`.
    pub name: &'static str,
    /// Its content.
    pub bytes: &'static [u8],
}

macro_rules! assets {
    ($($name:literal)*) => {
        &[$(Asset { name: $name, bytes: include_bytes!(concat!("../assets/", $name)) },)*]
    };
}

/// All embedded files.
static ALL: &[Asset] = assets! {
    "index.html"
    "css/tokens.css"
    "css/layout.css"
    "css/parts.css"
    "css/views.css"
    "css/admin.css"
    "css/workflows.css"
    "img/icons.svg"
    "img/logo.svg"
    "js/app.js"
    "js/api.js"
    "js/boot.js"
    "js/chart.js"
    "js/dialog.js"
    "js/dom.js"
    "js/exact-json.js"
    "js/format.js"
    "js/function-status.js"
    "js/history.js"
    "js/hub.js"
    "js/hub-settings.js"
    "js/issuer.js"
    "js/keyboard.js"
    "js/live.js"
    "js/map.js"
    "js/mapdata.js"
    "js/mapdraw.js"
    "js/rates.js"
    "js/readings.js"
    "js/record-details.js"
    "js/router.js"
    "js/schema-form.js"
    "js/session.js"
    "js/store.js"
    "js/table.js"
    "js/theme.js"
    "js/tree.js"
    "js/widgets.js"
    "js/views/about.js"
    "js/views/act.js"
    "js/views/alarm-mutes.js"
    "js/views/alarm-rules.js"
    "js/views/alarms.js"
    "js/views/audit.js"
    "js/views/backups.js"
    "js/views/compare.js"
    "js/views/configurations.js"
    "js/views/dead-letters.js"
    "js/views/device-commands.js"
    "js/views/device-health.js"
    "js/views/device-telemetry.js"
    "js/views/device.js"
    "js/views/devices.js"
    "js/views/endpoints.js"
    "js/views/field-chooser.js"
    "js/views/functions.js"
    "js/views/groups.js"
    "js/views/health.js"
    "js/views/history-charts.js"
    "js/views/history.js"
    "js/views/jobs.js"
    "js/views/mqtt-clients.js"
    "js/views/mqtt-sessions.js"
    "js/views/nodes.js"
    "js/views/overview.js"
    "js/views/partitions.js"
    "js/views/permissions.js"
    "js/views/policies.js"
    "js/views/provisioning.js"
    "js/views/query.js"
    "js/views/records.js"
    "js/views/retained.js"
    "js/views/rollouts.js"
    "js/views/routes.js"
    "js/views/settings.js"
    "js/views/signalr.js"
    "js/views/signin.js"
    "js/views/streams.js"
    "js/views/topics.js"
    "js/views/trouble.js"
    "js/views/workflow-editor.js"
    "js/views/workflow-run.js"
    "js/views/workflows.js"
    "js/workflows/catalog.js"
    "js/workflows/completion.js"
    "js/workflows/condition-field.js"
    "js/workflows/condition.js"
    "js/workflows/connections.js"
    "js/workflows/definition.js"
    "js/workflows/diagram.js"
    "js/workflows/draft.js"
    "js/workflows/fields.js"
    "js/workflows/focus.js"
    "js/workflows/json.js"
    "js/workflows/resubmit.js"
    "js/workflows/run-list.js"
    "js/workflows/run-viewer.js"
    "js/workflows/runs.js"
    "js/workflows/step-form.js"
    "js/workflows/step-result.js"
    "js/workflows/summary.js"
    "js/workflows/templates.js"
    "js/workflows/try.js"
    "js/workflows/zoom.js"
    "map/europe.json"
    "map/world.json"
    "vendor/dagre/dagre.esm.js"
    "vendor/signalr/signalr.min.js"
    "vendor/uplot/uPlot.esm.js"
    "vendor/uplot/uPlot.min.css"
    "vendor/LICENSES.txt"
};

/// Etags, in the order of [`ALL`].
static ETAGS: LazyLock<Vec<String>> = LazyLock::new(|| ALL.iter().map(Asset::etag).collect());

/// The file with this name.
pub(crate) fn find(name: &str) -> Option<&'static Asset> {
    ALL.iter().find(|asset| asset.name == name)
}

impl Asset {
    fn etag(&self) -> String {
        let hash = digest::digest(&digest::SHA256, self.bytes);
        let hex = HEXLOWER.encode(&hash.as_ref()[..12]);
        format!("\"{hex}\"")
    }

    fn media_type(&self) -> &'static str {
        match self.name.rsplit_once('.').map(|(_, kind)| kind) {
            Some("html") => "text/html; charset=utf-8",
            Some("css") => "text/css; charset=utf-8",
            Some("js") => "text/javascript; charset=utf-8",
            Some("json") => "application/json; charset=utf-8",
            Some("svg") => "image/svg+xml",
            _ => "text/plain; charset=utf-8",
        }
    }

    /// The file, or 304 if the browser has its current version.
    pub(crate) fn reply(&'static self, known: Option<&HeaderValue>) -> Reply {
        let etag = ALL.iter().position(|asset| asset.name == self.name).and_then(|at| ETAGS.get(at));
        let etag = etag.cloned().unwrap_or_else(|| self.etag());
        let is_known = known
            .and_then(|known| known.to_str().ok())
            .is_some_and(|known| known.split(',').any(|part| part.trim().trim_start_matches("W/") == etag));
        let reply = if is_known {
            Reply::empty(StatusCode::NOT_MODIFIED)
        } else {
            Reply { body: Bytes::from_static(self.bytes), ..Reply::empty(StatusCode::OK) }
                .with(header::CONTENT_TYPE, self.media_type())
        };
        reply.with(header::ETAG, etag).with(header::CACHE_CONTROL, "no-cache")
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;
    use std::path::{Path, PathBuf};
    use std::process::Command;

    use super::*;

    fn folder() -> PathBuf {
        Path::new(env!("CARGO_MANIFEST_DIR")).join("assets")
    }

    fn text(name: &str) -> &'static str {
        std::str::from_utf8(find(name).unwrap_or_else(|| panic!("{name} is no asset")).bytes).unwrap()
    }

    /// The text between each occurrence of `before` and the next quote.
    fn quoted<'a>(text: &'a str, before: &str) -> Vec<&'a str> {
        let quote = before.chars().last().unwrap();
        let ends = text.match_indices(before).map(|(at, _)| &text[at + before.len()..]);
        ends.filter_map(|rest| rest.split_once(quote).map(|(inside, _)| inside)).collect()
    }

    /// Resolves a relative path against the file `base`.
    fn resolved(base: &str, relative: &str) -> String {
        let mut parts: Vec<&str> = base.split('/').collect();
        parts.pop();
        for part in relative.split('/') {
            match part {
                "." => {}
                ".." => drop(parts.pop()),
                part => parts.push(part),
            }
        }
        parts.join("/")
    }

    /// The table has exactly the files of the assets directory.
    #[test]
    fn the_table_is_the_folder() {
        let script = concat!(env!("CARGO_MANIFEST_DIR"), "/../../../.ci/files");
        let listed = Command::new("bash").arg(script).arg(folder()).output().unwrap();
        assert!(listed.status.success(), "{listed:?}");
        let mut found: BTreeSet<String> =
            String::from_utf8_lossy(&listed.stdout).lines().map(str::to_owned).collect();
        found.retain(|name| !name.ends_with("/LICENSE") && name != "vendor/SHA256SUMS");
        let table: BTreeSet<String> = ALL.iter().map(|asset| asset.name.to_owned()).collect();
        assert_eq!(found, table);
    }

    /// Every file that the page, its scripts and its styles name is there.
    #[test]
    fn references_lead_somewhere() {
        let page = text("index.html");
        let of_page = quoted(page, "src=\"").into_iter().chain(quoted(page, "href=\""));
        for name in of_page.filter(|name| !name.starts_with('#')) {
            assert!(find(name).is_some(), "index.html names {name}");
        }
        for asset in ALL.iter().filter(|asset| asset.name.starts_with("js/")) {
            let script = text(asset.name);
            for module in quoted(script, "from \"").into_iter().chain(quoted(script, "import \"")) {
                let name = resolved(asset.name, module);
                assert!(find(&name).is_some(), "{} imports {module}", asset.name);
            }
            for data in quoted(script, "fetch(\"").into_iter().filter(|name| !name.starts_with("api/")) {
                assert!(find(data).is_some(), "{} fetches {data}", asset.name);
            }
        }
    }

    /// The icons that scripts and page name are in the sprite.
    #[test]
    fn icons_exist() {
        let sprite = text("img/icons.svg");
        for asset in ALL.iter().filter(|asset| asset.name.starts_with("js/")) {
            for icon in quoted(text(asset.name), "icon(\"") {
                assert!(sprite.contains(&format!("id=\"{icon}\"")), "{} shows {icon}", asset.name);
            }
        }
    }

    /// The page obeys its content security policy, and loads nothing from other origins.
    #[test]
    fn nothing_inline_and_nothing_foreign() {
        let page = text("index.html");
        assert!(!page.contains("<style") && !page.contains(" style=") && !page.contains("javascript:"));
        for script in page.split("<script").skip(1) {
            let (tag, rest) = script.split_once('>').unwrap();
            assert!(tag.contains("src=") && rest.starts_with("</script>"), "{tag}");
        }
        for asset in ALL.iter().filter(|asset| !asset.name.starts_with("vendor/")) {
            let own = text(asset.name).replace("http://www.w3.org/", "");
            for scheme in ["http://", "https://", "innerHTML", "outerHTML", "insertAdjacentHTML", "eval("] {
                assert!(!own.contains(scheme), "{} has {scheme}", asset.name);
            }
        }
    }

    /// The vendored libraries are the releases that `vendor.sh` names, byte for byte.
    #[test]
    fn vendored_libraries() {
        let sums = std::fs::read_to_string(folder().join("vendor/SHA256SUMS")).unwrap();
        let mut count = 0;
        for line in sums.lines() {
            let (sum, name) = line.split_once("  ").unwrap();
            let bytes = std::fs::read(folder().join(name)).unwrap();
            let hash = digest::digest(&digest::SHA256, &bytes);
            let hex = HEXLOWER.encode(hash.as_ref());
            assert_eq!(hex, sum, "{name}");
            count += 1;
        }
        let listed = |asset: &&Asset| asset.name.starts_with("vendor/") || asset.name.starts_with("map/");
        for asset in ALL.iter().filter(listed) {
            assert!(sums.contains(asset.name), "{} has no sum", asset.name);
        }
        assert!(count >= 6, "{count}");
    }

    /// The map is small enough for a first visit over a slow link.
    #[test]
    fn the_map_is_small() {
        assert!(find("map/europe.json").unwrap().bytes.len() <= 200 << 10);
        assert!(find("map/world.json").unwrap().bytes.len() <= 100 << 10);
    }

    /// A browser that has the file doesn't get it again.
    #[test]
    fn etags() {
        let asset = find("index.html").unwrap();
        let first = asset.reply(None);
        assert_eq!(first.status, 200);
        let etag = first.headers.iter().find(|(name, _)| *name == header::ETAG).unwrap().1.clone();
        let again = asset.reply(Some(&HeaderValue::from_str(&format!("\"x\", W/{etag}")).unwrap()));
        assert_eq!((again.status.as_u16(), again.body.len()), (304, 0));
        assert_eq!(asset.reply(Some(&HeaderValue::from_static("\"x\""))).status, 200);
    }
}
