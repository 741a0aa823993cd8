//! Encodes commands as a Redis replica receives them, with a SELECT wherever the database changes.

use haypile_base::resp::encode;
use haypile_base::slot::TableId;

/// Arguments and bytes of one command, roughly: what has more is split.
const ARGS_MAX: usize = 1000;
const BYTES_MAX: usize = 1 << 20;

/// Commands that belong together.
#[derive(Default)]
pub struct CommandBuffer {
    pub bytes: Vec<u8>,
    /// The database that is selected after these commands.
    pub selected: Option<TableId>,
    commands: usize,
}

impl CommandBuffer {
    pub fn after(selected: Option<TableId>) -> CommandBuffer {
        CommandBuffer { selected, ..CommandBuffer::default() }
    }

    pub fn command(&mut self, table: TableId, words: &[&[u8]]) {
        self.select(table);
        encode::command(words.iter().copied(), &mut self.bytes);
        self.commands += 1;
    }

    fn select(&mut self, table: TableId) {
        if self.selected != Some(table) {
            let number = table.0.to_string();
            encode::command([&b"SELECT"[..], number.as_bytes()].into_iter(), &mut self.bytes);
            self.selected = Some(table);
        }
    }

    /// One command, or several, with arguments of which `each` belong together.
    pub fn with_all<A: AsRef<[u8]>>(&mut self, table: TableId, head: &[&[u8]], args: &[A], each: usize) {
        let mut rest = args;
        while !rest.is_empty() {
            let (mut count, mut bytes) = (0, 0);
            while count < rest.len() && count < ARGS_MAX && bytes < BYTES_MAX {
                bytes += rest[count..count + each].iter().map(|arg| arg.as_ref().len()).sum::<usize>();
                count += each;
            }
            let (now, later) = rest.split_at(count);
            let words: Vec<&[u8]> = head.iter().copied().chain(now.iter().map(A::as_ref)).collect();
            self.command(table, &words);
            rest = later;
        }
    }

    /// All commands, within MULTI and EXEC if there are several.
    pub fn together(self) -> Vec<u8> {
        if self.commands < 2 {
            return self.bytes;
        }
        let mut all = Vec::with_capacity(self.bytes.len() + 40);
        encode::command([&b"MULTI"[..]].into_iter(), &mut all);
        all.extend_from_slice(&self.bytes);
        encode::command([&b"EXEC"[..]].into_iter(), &mut all);
        all
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn several_commands_run_as_one_and_databases_are_selected_once() {
        let mut words = CommandBuffer::after(Some(TableId(2)));
        words.command(TableId(2), &[b"DEL", b"a"]);
        assert_eq!(words.bytes, b"*2\r\n$3\r\nDEL\r\n$1\r\na\r\n");
        words.command(TableId(0), &[b"DEL", b"a"]);
        assert_eq!(words.selected, Some(TableId(0)));
        let all = String::from_utf8(words.together()).expect("it is text");
        assert!(all.starts_with("*1\r\n$5\r\nMULTI\r\n*2") && all.ends_with("*1\r\n$4\r\nEXEC\r\n"));
        assert_eq!(all.matches("SELECT").count(), 1);
    }

    #[test]
    fn long_commands_are_split_between_pairs() {
        let (mut words, args) = (CommandBuffer::default(), vec!["x"; 3002]);
        words.with_all(TableId(0), &[b"HSET", b"k"], &args, 2);
        let text = String::from_utf8(words.bytes).expect("it is text");
        assert_eq!(text.matches("HSET").count(), 4);
        assert_eq!(text.matches("$1\r\nx\r\n").count(), 3002);
        assert!(text.contains("*1002\r\n") && text.contains("*4\r\n"));
    }
}
