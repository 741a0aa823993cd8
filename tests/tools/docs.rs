//! The documents are true. docs/commands.md is what the running server says of itself, with what the folder beside this
//! file knows: the names of all commands there are, and remarks on those that do not work here or not all of them.
//! docs/configuration.md has the parameters that `haypile server --print-config` has. With UPDATE_EXPECT=1 both lists
//! are written instead of compared. Links lead to what is there.

use haypile_tests::harness::{Options, Server, Value, haypile_binary, installed};
use haypile_tests::repository;
use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Write;
use std::fs;
use std::path::PathBuf;
use std::process::Command;

/// Around what is made here, in any page.
const BEGIN: &str = "<!-- made by tests/tools/docs.rs -->\n";
const END: &str = "<!-- end of what is made -->\n";

/// `NAME` or `CONTAINER|NAME`.
type Name = String;

/// A row of the table: commands with their subcommands.
struct Group {
    title: String,
    commands: BTreeMap<Name, Vec<Name>>,
}

impl Group {
    /// `Title: NAME NAME (SUB SUB) NAME`.
    fn parse(line: &str) -> Group {
        let (title, names) = line.split_once(": ").expect("a title and names");
        let mut commands: BTreeMap<Name, Vec<Name>> = BTreeMap::new();
        let mut container = None;
        let mut last = String::new();
        for word in names.split(' ') {
            let name = word.trim_start_matches('(').trim_end_matches(')');
            if word.starts_with('(') {
                container = Some(last.clone());
            }
            match &container {
                Some(of) => commands.get_mut(of).expect("it came before").push(format!("{of}|{name}")),
                None => drop(commands.insert(name.to_string(), Vec::new())),
            }
            if word.ends_with(')') {
                container = None;
            }
            last = name.to_string();
        }
        Group { title: title.to_string(), commands }
    }

    fn of(names: &[Name]) -> Group {
        let mut commands: BTreeMap<Name, Vec<Name>> = BTreeMap::new();
        for name in names {
            match name.split_once('|') {
                Some((container, _)) => commands.entry(container.into()).or_default().push(name.clone()),
                None => drop(commands.entry(name.clone()).or_default()),
            }
        }
        Group { title: String::new(), commands }
    }

    fn names(&self) -> impl Iterator<Item = &Name> {
        self.commands.iter().flat_map(|(name, subs)| std::iter::once(name).chain(subs))
    }

    /// Formats the commands selected by `of`, with their selected subcommands.
    fn list(&self, of: impl Fn(&Name) -> bool, show: impl Fn(&Name) -> String) -> String {
        let mut shown = Vec::new();
        for (name, subs) in &self.commands {
            let subs: Vec<_> = subs.iter().filter(|sub| of(sub)).map(&show).collect();
            match (of(name), subs.is_empty()) {
                (true, true) => shown.push(show(name)),
                (false, true) => {}
                (_, false) => shown.push(format!("{} ({})", show(name), subs.join(" "))),
            }
        }
        shown.join(" ")
    }
}

struct Remark {
    names: Vec<Name>,
    text: String,
}

fn lines(file: &str) -> Vec<String> {
    let path = root().join("tests/docs").join(file);
    let text = fs::read_to_string(&path).unwrap_or_else(|error| panic!("{}: {error}", path.display()));
    text.lines().filter(|line| !line.is_empty() && !line.starts_with('#')).map(str::to_string).collect()
}

fn groups() -> Vec<Group> {
    lines("names.txt").iter().map(|line| Group::parse(line)).collect()
}

fn remarks() -> Vec<Remark> {
    let parse = |line: &String| {
        let (names, text) = line.split_once(": ").expect("names and a text");
        Remark { names: names.split(' ').map(str::to_string).collect(), text: text.to_string() }
    };
    lines("remarks.txt").iter().map(parse).collect()
}

fn root() -> PathBuf {
    repository().to_owned()
}

/// The result of COMMAND LIST, which includes every subcommand.
fn listed(options: Options) -> BTreeSet<Name> {
    let server = Server::start(options);
    let list = server.client().ask("COMMAND LIST");
    let name = |item: &Value| String::from_utf8_lossy(item.bytes().expect("a name")).to_uppercase();
    list.items().iter().map(name).collect()
}

/// Errors in the two files, given the commands that the server knows.
fn mistakes(groups: &[Group], remarks: &[Remark], works: &BTreeSet<Name>) -> Vec<String> {
    let known: BTreeSet<&Name> = groups.iter().flat_map(Group::names).collect();
    let remarked: BTreeSet<&Name> = remarks.iter().flat_map(|remark| &remark.names).collect();
    let mut wrong = Vec::new();
    for name in works.iter().filter(|name| !known.contains(name)) {
        wrong.push(format!("names.txt has no {name}, which the server lists"));
    }
    for name in remarked.iter().filter(|name| !known.contains(*name)) {
        wrong.push(format!("remarks.txt tells of {name}, which names.txt does not have"));
    }
    for name in known.iter().filter(|name| !works.contains(**name)) {
        let container = name.split_once('|').map(|(container, _)| container.to_string());
        // If a container command is missing, its subcommands need no remarks.
        let told = container.is_some_and(|container| !works.contains(&container));
        if !told && !remarked.contains(*name) {
            wrong.push(format!("{name} does not work, and remarks.txt does not say why"));
        }
    }
    for Remark { names, text } in remarks {
        if names.iter().any(|name| works.contains(name)) && names.iter().any(|name| !works.contains(name)) {
            let those: Vec<_> = names.iter().filter(|name| works.contains(*name)).collect();
            wrong.push(format!("of what `{text}` is said of, these work and others do not: {those:?}"));
        }
    }
    wrong
}

fn table(groups: &[Group], remarks: &[Remark], works: &BTreeSet<Name>) -> String {
    let remarked: BTreeSet<&Name> = remarks.iter().flat_map(|remark| &remark.names).collect();
    let plain = |name: &Name| name.rsplit('|').next().expect("one part at least").to_string();
    let marked = |name: &Name| {
        let shown = plain(name);
        if remarked.contains(name) { format!("*{shown}*") } else { shown }
    };
    let mut out = String::from(
        "| Group | Supported (*italics*: [with differences](#what-differs-from-redis)) | Not supported |\n|---|---|---|\n",
    );
    for group in groups {
        let there = group.list(|name| works.contains(name), marked);
        let absent = group.list(
            |name| {
                let container = name.split_once('|').map(|(container, _)| container);
                !works.contains(name) && container.is_none_or(|container| works.contains(container))
            },
            plain,
        );
        writeln!(out, "| {} | {there} | {absent} |", group.title).expect("a string takes everything");
    }
    let of = |there: bool| remarks.iter().filter(move |remark| works.contains(&remark.names[0]) == there);
    let mut list = |title: &str, there: bool| {
        write!(out, "\n## {title}\n\n").expect("a string takes everything");
        for Remark { names, text } in of(there) {
            let names = Group::of(names).list(|_| true, plain);
            writeln!(out, "- **{names}**: {text}.").expect("a string takes everything");
        }
    };
    list("What differs from Redis", true);
    list("What is not in this version, and why", false);
    out
}

#[test]
fn commands_md_has_every_command() {
    let (groups, remarks) = (groups(), remarks());
    let works = listed(Options::shards(1));
    let wrong = mistakes(&groups, &remarks, &works);
    assert!(wrong.is_empty(), "tests/docs/:\n{}", wrong.join("\n"));

    compare("docs/commands.md", &table(&groups, &remarks, &works));
}

/// Compares the part of a page that is made here with what it should be, or writes it.
fn compare(page: &str, should: &str) {
    let path = root().join(page);
    let document = fs::read_to_string(&path).unwrap_or_else(|error| panic!("{page}: {error}"));
    let (before, rest) = document.split_once(BEGIN).expect("the page says where it begins");
    let (is, after) = rest.split_once(END).expect("the page says where it ends");
    if std::env::var_os("UPDATE_EXPECT").is_some() {
        // Other tests read the page meanwhile.
        let new = path.with_extension("new");
        fs::write(&new, format!("{before}{BEGIN}{should}{END}{after}")).expect("a page can be written");
        return fs::rename(new, path).expect("a page can be replaced");
    }
    let line = should.lines().zip(is.lines().chain(std::iter::repeat(""))).find(|(should, is)| should != is);
    assert!(
        is == should,
        "{page} is not what the program and tests/docs/ say; write it anew with UPDATE_EXPECT=1 make test \
         IN=tools ONLY=docs::. The first line that differs should be:\n{}",
        line.map_or("(one line less)", |(should, _)| should)
    );
}

/// The tables of all parameters, made of the file that `--print-config` prints: headings like `# == Network ==`, and
/// for each parameter its description and `# key = default`.
fn parameters(file: &str) -> String {
    let mut groups: Vec<(&str, String)> = Vec::new();
    let mut current = 0;
    for paragraph in file.trim_end().split("\n\n") {
        let lines: Vec<&str> = paragraph.lines().map(|line| line.trim_start_matches("# ")).collect();
        if let [heading] = lines[..] {
            let Some(title) = heading.strip_prefix("== ").and_then(|rest| rest.strip_suffix(" ==")) else {
                continue;
            };
            current = groups.iter().position(|(known, _)| *known == title).unwrap_or(groups.len());
            if current == groups.len() {
                groups.push((title, String::new()));
            }
        } else {
            let [meaning, setting] = lines[..] else { panic!("a description and a default: {paragraph}") };
            let (key, default) = setting.split_once(" = ").expect("a key with its default");
            let meaning = meaning.replace('|', "\\|");
            let (meaning, live) = match meaning.strip_suffix(" CONFIG SET can change it.") {
                Some(meaning) => (meaning, "yes"),
                None => (&*meaning, ""),
            };
            let row = format!("| `{key}` | `{default}` | {live} | {meaning} |\n");
            groups[current].1.push_str(&row);
        }
    }
    let table = |(title, rows)| {
        format!("### {title}\n\n| Key | Default | CONFIG SET | Meaning |\n|---|---|---|---|\n{rows}")
    };
    groups.into_iter().map(table).collect::<Vec<_>>().join("\n")
}

#[test]
fn configuration_md_has_every_parameter() {
    let printed =
        Command::new(haypile_binary()).args(["server", "--print-config"]).output().expect("it runs");
    let file = String::from_utf8(printed.stdout).expect("it prints text");
    let tables = parameters(&file);
    let settings = file.lines().filter(|line| line.contains(" = ")).count();
    assert!(
        settings > 80 && tables.matches("\n| `").count() == settings,
        "{settings} parameters, and\n{tables}"
    );
    compare("docs/configuration.md", &tables);
}

/// Every command that redis-server lists must be in the files, so that none is forgotten.
#[test]
fn no_command_of_redis_is_forgotten() {
    assert!(installed("redis-server"), "redis-server is the reference");
    let groups = groups();
    let known: BTreeSet<&Name> = groups.iter().flat_map(Group::names).collect();
    let listed = listed(Options::redis());
    let forgotten: Vec<_> = listed.iter().filter(|name| !known.contains(name)).collect();
    assert!(listed.len() > 300 && forgotten.is_empty(), "names.txt has no {forgotten:?}");
}

#[test]
fn mistakes_are_found() {
    let group = |line: &str| vec![Group::parse(line)];
    let remark = |names: &[&str]| {
        let names = names.iter().map(|name| name.to_string()).collect();
        vec![Remark { names, text: "why".into() }]
    };
    let works: BTreeSet<Name> = ["GET", "CLIENT", "CLIENT|ID"].map(String::from).into();
    let all = group("Some: CLIENT (ID KILL) GET SUBSCRIBE PUBSUB (HELP)");
    let whole = remark(&["CLIENT|KILL", "PUBSUB", "SUBSCRIBE"]);
    assert_eq!(mistakes(&all, &whole, &works), [""; 0]);
    for (groups, remarks) in [
        (group("Some: CLIENT (ID KILL) SUBSCRIBE PUBSUB"), remark(&["CLIENT|KILL", "PUBSUB", "SUBSCRIBE"])),
        (group("Some: CLIENT (ID KILL) GET SUBSCRIBE PUBSUB"), remark(&["CLIENT|KILL", "SUBSCRIBE"])),
        (group("Some: CLIENT (ID KILL) GET SUBSCRIBE"), remark(&["SUBSCRIBE"])),
        (group("Some: CLIENT (ID) GET SUBSCRIBE"), remark(&["GET", "SUBSCRIBE"])),
        (group("Some: CLIENT (ID) GET"), remark(&["NOSUCH"])),
    ] {
        assert_eq!(mistakes(&groups, &remarks, &works).len(), 1);
    }
    assert_eq!(
        table(&all, &whole, &works).lines().nth(2),
        Some("| Some | CLIENT (ID) GET | CLIENT (KILL) PUBSUB SUBSCRIBE |")
    );
}

/// Documents whose readers follow links.
fn documents() -> Vec<PathBuf> {
    let folders = [
        "",
        "bench-harness",
        "docs",
        "flamegraphs",
        "tuning",
        "src/replication/archive",
        "src/storage/binlog",
        "src/haypile/tools/capture",
        "src/haypile/server",
        "src/storage/store",
    ];
    let files =
        folders.iter().flat_map(|folder| fs::read_dir(root().join(folder)).expect("a folder of documents"));
    let paths = files.map(|file| file.expect("it can be listed").path());
    paths.filter(|path| path.extension().is_some_and(|ending| ending == "md")).collect()
}

/// What GitHub makes of a heading to link to it.
fn anchors(document: &str) -> BTreeSet<String> {
    let headings =
        document.lines().filter(|line| line.starts_with('#')).map(|line| line.trim_start_matches('#').trim());
    let kept = |letter: &char| letter.is_alphanumeric() || matches!(letter, ' ' | '-' | '_');
    headings
        .map(|text| text.to_lowercase().chars().filter(kept).collect::<String>().replace(' ', "-"))
        .collect()
}

#[test]
fn links_lead_to_what_is_there() {
    let mut broken = Vec::new();
    let mut looked_at = 0;
    for path in documents() {
        let text = fs::read_to_string(&path).expect("a document can be read");
        let links = text.split("](").skip(1).filter_map(|rest| rest.split_once(')')).map(|(link, _)| link);
        for link in links.filter(|link| !link.contains("://")) {
            looked_at += 1;
            let (file, anchor) = link.split_once('#').unwrap_or((link, ""));
            let target = if file.is_empty() { path.clone() } else { path.with_file_name(file) };
            let is_there = if anchor.is_empty() {
                target.exists()
            } else {
                fs::read_to_string(&target).is_ok_and(|text| anchors(&text).contains(anchor))
            };
            if !is_there {
                broken.push(format!("{}: {link}", path.display()));
            }
        }
    }
    assert!(looked_at > 30 && broken.is_empty(), "{}", broken.join("\n"));
}
