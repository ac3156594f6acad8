//! Checks a batch script, and reads its directives.

use crate::Error;

/// The words of the directives above a script's first command.
#[derive(Debug, Default, PartialEq, Eq)]
pub struct Directives {
    /// From the `#SBATCH` lines.
    pub slurm: Vec<String>,
    /// From the `#HOLDFAST` lines, which Slurm takes for comments.
    pub holdfast: Vec<String>,
}

/// Rejects what Slurm does, and otherwise reads the directives.
pub fn read(script: &[u8]) -> Result<Directives, Error> {
    let problem = match script {
        _ if script.trim_ascii().is_empty() => "Batch script is empty!",
        [0xef, 0xbb, 0xbf, ..] | [0xff, 0xfe, ..] => {
            "Batch script begins with a byte order mark; save it as UTF-8 without one"
        }
        _ if !script.starts_with(b"#!") => {
            "This does not look like a batch script. The first line must start with #! followed by the path to an interpreter, \
             for instance: #!/bin/sh"
        }
        _ if script.contains(&0) => "Batch script contains a NUL character",
        _ if script.contains(&b'\r') && !script.contains(&b'\n') => {
            r"Batch script contains Mac line breaks (\r) instead of expected UNIX line breaks (\n); convert it with mac2unix"
        }
        _ if script.windows(2).any(|pair| pair == b"\r\n") => {
            r"Batch script contains DOS line breaks (\r\n) instead of expected UNIX line breaks (\n); convert it with dos2unix"
        }
        _ => return directives(&String::from_utf8_lossy(script)),
    };
    Err(Error::failed(problem))
}

/// Whether a file has an `#SBATCH` line that `sbatch` would read.
pub fn has_directives(script: &[u8]) -> bool {
    header(&String::from_utf8_lossy(script)).any(|line| line.starts_with("#SBATCH"))
}

/// Whether a line that is no comment has this text.
pub fn mentions(script: &[u8], text: &str) -> bool {
    String::from_utf8_lossy(script)
        .lines()
        .any(|line| !line.trim_start().starts_with('#') && line.contains(text))
}

fn header(script: &str) -> impl Iterator<Item = &str> {
    script
        .lines()
        .take_while(|line| line.trim().is_empty() || line.trim_start().starts_with('#'))
}

fn directives(script: &str) -> Result<Directives, Error> {
    let mut found = Directives::default();
    for (number, line) in (1..).zip(header(script)) {
        for (prefix, words) in [("#SBATCH", &mut found.slurm), ("#HOLDFAST", &mut found.holdfast)] {
            let Some(rest) = line.strip_prefix(prefix) else {
                continue;
            };
            let unmatched = || Error::usage(format!("Unmatched quote in line {number}"));
            let line_words = split(rest).ok_or_else(unmatched)?;
            if line_words.iter().any(|word| word == "hetjob" || word == "packjob") && line_words.len() == 1 {
                return Err(Error::lacking("a heterogeneous job"));
            }
            words.extend(line_words);
        }
    }
    Ok(found)
}

/// Splits at white space, with quotes and backslashes as in a shell. An unquoted `#` begins a comment.
fn split(line: &str) -> Option<Vec<String>> {
    let (mut words, mut word, mut quote, mut letters) = (Vec::new(), None::<String>, None, line.chars());
    while let Some(letter) = letters.next() {
        match (letter, quote) {
            ('\\', _) => word.get_or_insert_default().extend(letters.next()),
            (_, Some(open)) if letter == open => quote = None,
            ('\'' | '"', None) => {
                word.get_or_insert_default();
                quote = Some(letter);
            }
            ('#', None) => break,
            (_, None) if letter.is_whitespace() => words.extend(word.take()),
            _ => word.get_or_insert_default().push(letter),
        }
    }
    words.extend(word);
    quote.is_none().then_some(words)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn directives_end_at_the_first_command() {
        let script = "#!/bin/sh\n\n#SBATCH -J \"a b\" # it's a comment\n##SBATCH -n2\n  #SBATCH -n3\n#SBATCH\t-o 'x #1' -e a\\ b\n\
                      #HOLDFAST --spot\ntrue\n#SBATCH -n4";
        let found = read(script.as_bytes()).unwrap();
        assert_eq!(found.slurm, ["-J", "a b", "-o", "x #1", "-e", "a b"]);
        assert_eq!(found.holdfast, ["--spot"]);
        assert!(has_directives(script.as_bytes()) && !has_directives(b"true\n#SBATCH -n1"));
    }

    #[test]
    fn what_slurm_rejects_is_rejected() {
        for (script, text) in [
            (" \n", "empty"),
            ("true", "#!"),
            ("\u{feff}#!/bin/sh", "byte order mark"),
            ("#!/bin/sh\r\n", "DOS"),
            ("#!/bin/sh\rtrue\r", "Mac"),
            ("#!/bin/sh\n#SBATCH -J 'a", "line 2"),
            ("#!/bin/sh\n#SBATCH hetjob", "heterogeneous"),
        ] {
            assert!(read(script.as_bytes()).unwrap_err().text.contains(text), "{script:?}");
        }
    }
}
