//! Commands on streams, groups and consumers. Ids are given explicitly, and idle times are either 0 or very
//! long, so that the clock makes no difference. Approximate trimming is not used, nor MAXLEN with ACKED: what they
//! remove in Redis depends on the nodes of its radix tree.

use super::grammar::Line;
use super::{Generator, Step, Words};
use rand::RngExt;

pub const COMMANDS: &[Line] = &[
    (24, "XADD <xkey> { NOMKSTREAM ; MAXLEN|MAXLEN|MAXLEN|MINID [ = ] <n> } <newid> ( <m> <v> )+"),
    (2, "XADD <xkey> { MINID [ = ] <id> } <id> <m> <v>"),
    (1, "XADD <xkey> [ MAXLEN ~ 100000 ] [ LIMIT <n> ] * <m> <v>"),
    (2, "XLEN <xkey>"),
    (5, "XRANGE <xkey> <from> <to> [ COUNT <n> ]"),
    (5, "XREVRANGE <xkey> <to> <from> [ COUNT <n> ]"),
    (4, "XREAD [ COUNT <n> ] STREAMS <xkey> <id>|$"),
    (3, "XREAD [ COUNT <n> ] STREAMS <xkey> <xkey> <id> <id>"),
    (1, "XREAD [ COUNT <n> ] STREAMS <xkey> <xkey> <id>"),
    (1, "XREAD BLOCK <wait_ms> [ COUNT <n> ] STREAMS <xkey> <id>|$"),
    (1, "XREADGROUP GROUP <group> <consumer> { BLOCK <wait_ms> ; COUNT <n> ; NOACK } STREAMS <xkey> >|<id>"),
    (7, "XDEL <xkey> ( <id> )+"),
    (4, "XTRIM <xkey> MAXLEN [ = ] <n> [ LIMIT <n> ]"),
    (3, "XTRIM <xkey> MINID [ = ] <id>"),
    (1, "XTRIM <xkey> MAXLEN ~ 100000 [ LIMIT <n> ]"),
    (2, "XTRIM <xkey> MAXLEN <n> KEEPREF|DELREF"),
    (2, "XTRIM <xkey> KEEPREF|DELREF|ACKED MINID <id>"),
    (2, "XADD <xkey> KEEPREF|DELREF|ACKED { MINID <id> } <newid> <m> <v>"),
    (4, "XDELEX <xkey> [ KEEPREF|DELREF|ACKED ] IDS 2 <id> <id> [ ACKED ]"),
    (4, "XACKDEL <xkey> <group> [ KEEPREF|DELREF|ACKED ] IDS 3 <id> <id> <id>"),
    (1, "XACKDEL <xkey> <group> IDS <n> ( <id> )+"),
    (5, "XNACK <xkey> <group> SILENT|FAIL|FATAL IDS 2 <id> <id> { RETRYCOUNT <n> ; FORCE }"),
    (1, "XNACK <xkey> <group> FAIL IDS <n> ( <id> )+"),
    (2, "XSETID <xkey> <id> { ENTRIESADDED <n> ; MAXDELETEDID <id> }"),
    (7, "XGROUP CREATE <xkey> <group> <id>|$|0 { MKSTREAM ; ENTRIESREAD <n> }"),
    (2, "XGROUP SETID <xkey> <group> <id>|$|0 { ENTRIESREAD <n> }"),
    (1, "XGROUP DESTROY <xkey> <group>"),
    (2, "XGROUP CREATECONSUMER|DELCONSUMER <xkey> <group> <consumer>"),
    (14, "XREADGROUP GROUP <group> <consumer> { COUNT <n> ; NOACK } STREAMS <xkey> >"),
    (4, "XREADGROUP GROUP <group> <consumer> { COUNT <n> ; NOACK } STREAMS <xkey> <id>|$"),
    (2, "XREADGROUP GROUP <group> <consumer> { COUNT <n> ; NOACK } STREAMS <xkey> <xkey> > >|<id>"),
    (6, "XACK <xkey> <group> ( <id> )+"),
    (4, "XPENDING <xkey> <group>"),
    (6, "XPENDING <xkey> <group> [ IDLE <idle> ] <from> <to> <n> [ <consumer> ]"),
    (
        6,
        "XCLAIM <xkey> <group> <consumer> <idle> ( <id> )+ \
         { IDLE <idle> ; TIME <time> ; RETRYCOUNT <n> ; FORCE ; JUSTID ; LASTID <id> }",
    ),
    (4, "XAUTOCLAIM <xkey> <group> <consumer> <idle> <id> { COUNT <n> ; JUSTID }"),
    (3, "XINFO STREAM <xkey>"),
    (4, "XINFO STREAM <xkey> FULL [ COUNT <n> ]"),
    (3, "XINFO GROUPS <xkey>"),
    (3, "XINFO CONSUMERS <xkey> <group>"),
    (2, "OBJECT ENCODING <xkey>"),
    (1, "DEL <xkey>"),
];

impl Generator {
    /// Adds many entries one after the other.
    pub fn growing_stream(&mut self) -> Words {
        let mut key = Words::new();
        self.terminal("xkey", &mut key);
        for _ in 0..self.rng.random_range(50..250) {
            let mut args = vec![b"XADD".to_vec(), key[0].clone()];
            for name in ["newid", "m", "v"] {
                self.terminal(name, &mut args);
            }
            let step = Step::new(self.connection, args);
            self.queued.push_back(step);
        }
        vec![b"XLEN".to_vec(), key.remove(0)]
    }
}
