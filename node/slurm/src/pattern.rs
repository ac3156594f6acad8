//! File name patterns, such as `slurm-%A_%a.out`.

/// What `%a` stands for outside an array.
const NO_INDEX: u32 = u32::MAX - 1;
/// Slurm pads to no more digits.
const WIDTH_MAX: usize = 10;

/// What the symbols stand for.
#[derive(Debug, Clone, Copy, Default)]
pub struct Symbols<'a> {
    pub job: u64,
    /// The array's ID, and the task's index.
    pub array: Option<(u64, u32)>,
    pub name: &'a str,
    pub user: &'a str,
    pub host: &'a str,
    pub node: u32,
    pub task: u32,
    /// Unset for the batch script.
    pub step: Option<u32>,
}

impl Symbols<'_> {
    pub fn expand(&self, pattern: &str) -> String {
        if pattern.contains('\\') {
            return pattern.replace('\\', "");
        }
        let (mut name, mut rest) = (String::new(), pattern);
        while let Some((before, after)) = rest.split_once('%') {
            let (digits, tail) = after.split_at(after.find(|c: char| !c.is_ascii_digit()).unwrap_or(after.len()));
            let width = digits.parse().unwrap_or(0).min(WIDTH_MAX);
            let number = |value: u64| format!("{value:0width$}");
            let value = match (tail.chars().next(), self.step) {
                (Some('%'), _) => Some("%".to_owned()),
                (Some('J'), Some(step)) => Some(format!("{}.{step}", number(self.job))),
                (Some('j' | 'J'), _) => Some(number(self.job)),
                (Some('A'), _) => Some(number(self.array.map_or(self.job, |(id, _)| id))),
                (Some('a'), _) => Some(number(self.array.map_or(NO_INDEX, |(_, index)| index).into())),
                (Some('s'), step) => Some(step.map_or_else(|| "batch".to_owned(), |step| number(step.into()))),
                (Some('n'), _) => Some(number(self.node.into())),
                (Some('t'), _) => Some(number(self.task.into())),
                (Some('N'), _) => Some(self.host.to_owned()),
                (Some('u'), _) => Some(self.user.to_owned()),
                (Some('x'), _) => Some(self.name.to_owned()),
                _ => None,
            };
            name += before;
            name += value.as_deref().unwrap_or("%");
            rest = if value.is_some() { &tail[1..] } else { after };
        }
        name + rest
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn symbols_are_replaced_and_padded() {
        let symbols = Symbols {
            job: 12,
            array: Some((9, 3)),
            name: "lr",
            step: Some(1),
            ..Symbols::default()
        };
        assert_eq!(symbols.expand("%x/%A_%3a.%J.%%j.%q%"), "lr/9_003.12.1.%j.%q%");
        assert_eq!(symbols.expand(r"\%j"), "%j");
    }
}
