//! What the pages tell readers to type works. Each page is one session of bash, in an empty directory and on free
//! ports: a `sh` block must succeed, and in a `console` block what follows `$ ` must answer what is shown, where `...`
//! stands for any text. Readers do not see comments: `<!-- run: COMMANDS -->` prepares what a page takes for granted,
//! and `<!-- not run: REASON -->` excuses the block below it.

use haypile_tests::harness::{haypile_binary, installed, reserve};
use haypile_tests::repository;
use std::fs;
use std::os::unix::fs::symlink;
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::thread::sleep;
use std::time::Duration;

/// What each session begins with.
const SESSION: &str = include_str!("pages/session.sh");
/// Blocks that contain no commands.
const DATA: [&str; 4] = ["json", "text", "toml", "yaml"];
/// Ports in the pages. The session has a free one for each.
const PORTS: [&str; 10] = ["9221", "9222", "9223", "9224", "9225", "9231", "6379", "6380", "2379", "2380"];
/// How long a page may take, seconds.
const LIMIT: &str = "200";

/// Commands of a page, from this line on.
#[derive(Debug, PartialEq)]
struct Step {
    line: usize,
    commands: String,
    /// `None`: whatever they print is right, except an error of redis-cli.
    shown: Option<String>,
}

/// The steps of a page, or what is wrong with it.
fn steps(page: &str) -> Result<Vec<Step>, String> {
    let mut steps = Vec::new();
    let mut excused = false;
    let mut lines = (1..).zip(page.lines().map(str::trim));
    while let Some((line, text)) = lines.next() {
        if let Some(kind) = text.strip_prefix("```") {
            let body: Vec<&str> =
                lines.by_ref().map(|(_, text)| text).take_while(|text| *text != "```").collect();
            match kind {
                _ if excused => {}
                "sh" => steps.push(Step { line, commands: body.join("\n"), shown: None }),
                "console" => steps.extend(dialogue(line, &body)?),
                _ if DATA.contains(&kind) => {}
                _ => {
                    return Err(format!(
                        "line {line}: a block of commands is `sh` or `console`, others {DATA:?}"
                    ));
                }
            }
            excused = false;
        } else if excused {
            return Err(format!("line {line}: `not run` stands over no block"));
        } else if let Some(reason) = text.strip_prefix("<!-- not run:") {
            excused = reason.trim_end_matches("-->").trim().len() > 3;
        } else if let Some(first) = text.strip_prefix("<!-- run:") {
            let mut commands = vec![first];
            while !commands.last().is_some_and(|last| last.ends_with("-->")) {
                commands.push(lines.next().ok_or(format!("line {line}: the comment does not end"))?.1);
            }
            let commands = commands.join("\n").trim_end_matches("-->").to_string();
            steps.push(Step { line, commands, shown: None });
        }
    }
    Ok(steps)
}

/// The steps of a `console` block that begins behind this line.
fn dialogue(line: usize, body: &[&str]) -> Result<Vec<Step>, String> {
    let mut steps: Vec<Step> = Vec::new();
    for (line, text) in (line + 1..).zip(body) {
        if let Some(command) = text.strip_prefix("$ ") {
            steps.push(Step { line, commands: command.to_string(), shown: Some(String::new()) });
        } else if let Some(Step { shown: Some(shown), .. }) = steps.last_mut() {
            shown.push_str(text);
            shown.push('\n');
        } else {
            return Err(format!("line {line}: a `console` block begins with `$ `"));
        }
    }
    Ok(steps)
}

/// Whether commands name a file that is not in the session's directory.
fn reaches_out(commands: &str) -> bool {
    let code = commands.lines().filter_map(|line| line.split("# ").next());
    let mut words = code.flat_map(|line| line.split([' ', '=', '"', '\'', '(', '>', '<']));
    // openssl's names of certificates look like paths.
    let is_out = |word: &str| ["/", "~/", "../"].iter().any(|begin| word.starts_with(begin));
    words.any(|word| is_out(word) && !["/dev/null", "/CN"].contains(&word))
}

/// Whether `said` is what the page shows, in which `...` stands for any text.
fn fits(shown: &str, said: &str) -> bool {
    let said = said.trim_end();
    let Some((first, others)) = shown.trim_end().split_once("...") else { return shown.trim_end() == said };
    let (middle, last) = others.rsplit_once("...").unwrap_or(("", others));
    let Some(mut rest) = said.strip_prefix(first).and_then(|rest| rest.strip_suffix(last)) else {
        return false;
    };
    middle.split("...").all(|part| {
        let found = rest.split_once(part);
        rest = found.map_or("", |(_, behind)| behind);
        found.is_some()
    })
}

/// The page with ports that are free, and with other machines' addresses leading to this one.
fn at_home(page: &str, first_port: u16) -> String {
    // A new number may contain another that is shown.
    let name = |at: usize| format!("{{port {at}}}");
    let all = || PORTS.iter().zip(first_port..).enumerate();
    let page = page.replace("10.0.0.", "127.0.0.");
    let page = all().fold(page, |page, (at, (shown, _))| page.replace(shown, &name(at)));
    all().fold(page, |page, (at, (_, port))| page.replace(&name(at), &port.to_string()))
}

/// The session as a script. The answer of step N goes to the file `N.out`.
fn script(steps: &[Step]) -> String {
    let step = |(number, step): (usize, &Step)| format!("{{ {}\n}} >~/{number}.out 2>&1\n", step.commands);
    steps.iter().enumerate().map(step).fold(SESSION.to_string(), |script, step| script + &step)
}

/// Runs a script in its directory, ends all that it has started, and says whether it has succeeded.
fn run(script: &str, dir: &Path, port: u16) -> bool {
    let bin = dir.join("bin");
    fs::create_dir(&bin).expect("the directory is new");
    symlink(haypile_binary(), bin.join("haypile")).expect("the directory is new");
    fs::write(dir.join("session"), script).expect("the directory can be written");
    let path = format!("{}:{}", bin.display(), std::env::var("PATH").expect("PATH is set"));
    let mut command = Command::new("timeout");
    command.args(["--foreground", LIMIT, "bash", "session"]).current_dir(dir).process_group(0);
    command.env("PATH", path).env("HOME", dir).env("PORT", port.to_string()).env_remove("HAYPILE_PASSWORD");
    // redis-cli then answers as on a terminal.
    command.env("FAKETTY", "1").stdin(Stdio::null());
    let log = fs::File::create(dir.join("log")).expect("the directory can be written");
    let mut child =
        command.stdout(Stdio::null()).stderr(log).spawn().expect("timeout (coreutils) is installed");
    let group = format!("-{}", child.id());
    let status = child.wait().expect("it is our child");
    let kill = |signal: &str| {
        let mut kill = Command::new("kill");
        kill.args([signal, "--", &group]).stderr(Stdio::null()).status().expect("kill is installed").success()
    };
    while kill("-KILL") {
        sleep(Duration::from_millis(10));
    }
    status.success()
}

fn check(path: &Path) {
    assert!(installed("redis-cli"), "the pages use redis-cli");
    let ports = reserve();
    let page = fs::read_to_string(path).expect("a page can be read");
    let steps =
        steps(&at_home(&page, ports.first)).unwrap_or_else(|wrong| panic!("{}, {wrong}", path.display()));
    for Step { line, commands, .. } in &steps {
        let home = !reaches_out(commands);
        assert!(
            home,
            "{}, line {line} names a file elsewhere, so it must be marked `not run`",
            path.display()
        );
    }
    let dir = tempfile::TempDir::with_prefix("haypile-page-").expect("the temporary directory is writable");
    let succeeded = run(&script(&steps), dir.path(), ports.first);
    // INFO has lines that end as in the protocol.
    let text = |said: Vec<u8>| String::from_utf8_lossy(&said).replace('\r', "");
    let said = |number: usize| fs::read(dir.path().join(format!("{number}.out"))).map(text);
    let log = fs::read_to_string(dir.path().join("log")).unwrap_or_default();
    haypile_tests::harness::assert_no_panic(&format!("a program of {}", path.display()), &log);
    for (number, Step { line, commands, shown }) in steps.iter().enumerate() {
        let said = said(number).unwrap_or_default();
        let fits = shown.as_ref().map_or(!said.contains("(error)"), |shown| fits(shown, &said));
        let ended = !succeeded && !dir.path().join(format!("{}.out", number + 1)).exists();
        assert!(fits && !ended, "{}, line {line}: {commands}\nanswers:\n{said}{log}", path.display());
    }
}

/// All pages that tell users what to type.
fn pages() -> Vec<PathBuf> {
    let root = repository();
    let folders = ["", "bench-harness", "docs", "flamegraphs", "tuning"].map(|folder| root.join(folder));
    let files = folders.iter().flat_map(|folder| fs::read_dir(folder).expect("a folder of pages"));
    let paths = files.map(|file| file.expect("it can be listed").path());
    paths.filter(|path| path.extension().is_some_and(|ending| ending == "md")).collect()
}

/// A test for each page, so that they run side by side.
macro_rules! sessions {
    ($($name:ident: $path:literal),* $(,)?) => {
        $(#[test]
        fn $name() {
            check(&repository().join($path));
        })*

        #[test]
        fn no_page_is_left_out() {
            let run = [$($path),*].map(|path| repository().join(path));
            for path in pages().iter().filter(|path| !run.contains(path)) {
                let page = fs::read_to_string(path).expect("a page can be read");
                assert_eq!(steps(&page), Ok(vec![]), "{} has commands: name it in tests/tools/pages.rs", path.display());
            }
        }
    };
}

sessions! {
    backups: "docs/backups.md",
    bench_harness: "bench-harness/README.md",
    bloom: "docs/bloom.md",
    cluster_backups: "docs/cluster-backups.md",
    standby: "docs/standby.md",
    change_capture: "docs/change-capture.md",
    cluster: "docs/cluster.md",
    cluster_applications: "docs/cluster-applications.md",
    codis: "docs/codis.md",
    configuration: "docs/configuration.md",
    damage: "docs/damage.md",
    eviction: "docs/eviction.md",
    json: "docs/json.md",
    migrating: "docs/migrating.md",
    monitoring: "docs/monitoring.md",
    operating: "docs/operating.md",
    packages: "tuning/packages.md",
    readme: "README.md",
    replication: "docs/replication.md",
    security: "docs/security.md",
    slots: "docs/slots.md",
    tour: "docs/tour.md",
}

#[test]
fn blocks_are_found_and_mistakes_in_them() {
    let step = |line, commands: &str, shown: Option<&str>| Step {
        line,
        commands: commands.into(),
        shown: shown.map(str::to_string),
    };
    let page = "<!-- run: a\nb -->\n```sh\nc\n```\n<!-- not run: it waits -->\n```sh\nd\n```\n```console\n$ e\nf\n$ g\n```";
    let found =
        [step(1, " a\nb ", None), step(3, "c", None), step(11, "e", Some("f\n")), step(13, "g", Some(""))];
    assert_eq!(steps(page), Ok(found.into()));
    for wrong in
        ["```\na\n```", "```console\na\n```", "<!-- not run: it waits -->\n\n```sh\na\n```", "<!-- run: a"]
    {
        assert!(steps(wrong).is_err(), "{wrong}");
    }
    for (shown, said, as_shown) in [
        ("a\n", "a\n", true),
        ("a", "ab", false),
        ("a...c", "a b\nc", true),
        ("a...c", "a b c d", false),
        ("a...c", "a c d c", true),
        ("a...b...c...d", "a b c d", true),
        ("a...b...c...d", "a c b d", false),
        ("a...", "ab", true),
        ("...b", "ab", true),
        ("", "a", false),
    ] {
        assert_eq!(fits(shown, said), as_shown, "{shown}, {said}");
    }
    for (commands, out) in
        [("rm -r ./a", false), ("a >/dev/null # /b", false), ("a /b", true), ("a --b=/c", true)]
    {
        assert_eq!(reaches_out(commands), out, "{commands}");
    }
}
