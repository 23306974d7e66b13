//! Lists of CPU numbers in the kernel's cpulist syntax, such as `0-3,8,10-11`.

use std::collections::BTreeSet;
use std::fmt;
use std::ops::Deref;
use std::str::FromStr;

use thiserror::Error;

/// The highest CPU number that Linux supports. It bounds the memory that a range can take.
const CPU_MAX: usize = 8191;

/// CPU numbers in the order in which they were listed.
///
/// The text form is a comma-separated list of numbers and inclusive ranges. As in the kernel, `0-15:2/4` selects the
/// first two CPUs of every four. The empty string is the empty list.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct CpuList(Vec<usize>);

#[derive(Debug, Error, PartialEq, Eq)]
pub enum CpuListError {
    #[error("`{0}` is not a CPU number or a range; write a list such as 0-3,8,10-11")]
    Malformed(String),
    #[error("the range {first}-{last} is reversed; write {last}-{first}")]
    Reversed { first: usize, last: usize },
    #[error("CPU {0} is listed more than once")]
    Duplicate(usize),
    #[error("CPU {0} cannot exist; the highest CPU number in Linux is {CPU_MAX}")]
    OutOfRange(usize),
}

impl FromStr for CpuList {
    type Err = CpuListError;

    fn from_str(text: &str) -> Result<Self, CpuListError> {
        let mut cpus = Vec::new();
        let mut seen = BTreeSet::new();
        for item in text.split(',').map(str::trim).filter(|item| !item.is_empty()) {
            for cpu in parse_item(item)? {
                if !seen.insert(cpu) {
                    return Err(CpuListError::Duplicate(cpu));
                }
                cpus.push(cpu);
            }
        }
        Ok(Self(cpus))
    }
}

/// Parses `CPU`, `FIRST-LAST` or `FIRST-LAST:USED/GROUP`.
fn parse_item(item: &str) -> Result<Vec<usize>, CpuListError> {
    let malformed = || CpuListError::Malformed(item.to_owned());
    let number = |text: &str| text.parse::<usize>().map_err(|_| malformed());
    let pair = |text: &str, separator: char| -> Result<(usize, usize), CpuListError> {
        let (left, right) = text.split_once(separator).ok_or_else(malformed)?;
        Ok((number(left)?, number(right)?))
    };
    let ((first, last), (used, group)) = match item.split_once(':') {
        Some((range, stride)) => (pair(range, '-')?, pair(stride, '/')?),
        None if item.contains('-') => (pair(item, '-')?, (1, 1)),
        None => ((number(item)?, number(item)?), (1, 1)),
    };
    if first > last {
        return Err(CpuListError::Reversed { first, last });
    }
    if last > CPU_MAX {
        return Err(CpuListError::OutOfRange(last));
    }
    if !(1..=group).contains(&used) {
        return Err(malformed());
    }
    Ok((first..=last).filter(|cpu| (cpu - first) % group < used).collect())
}

impl fmt::Display for CpuList {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let ranges = self.0.chunk_by(|cpu, next| cpu + 1 == *next).map(|range| match range {
            [first, .., last] => format!("{first}-{last}"),
            _ => range[0].to_string(),
        });
        f.pad(&ranges.collect::<Vec<_>>().join(","))
    }
}

impl FromIterator<usize> for CpuList {
    fn from_iter<I: IntoIterator<Item = usize>>(cpus: I) -> Self {
        Self(cpus.into_iter().collect())
    }
}

impl Deref for CpuList {
    type Target = [usize];

    fn deref(&self) -> &[usize] {
        &self.0
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn list_keeps_its_order_and_is_printed_with_ranges() {
        let cases: [(&str, &[usize], &str); 5] = [
            ("0-3,8,10-11\n", &[0, 1, 2, 3, 8, 10, 11], "0-3,8,10-11"),
            ("5, 4, 0,1,2", &[5, 4, 0, 1, 2], "5,4,0-2"),
            ("2-11:2/4", &[2, 3, 6, 7, 10, 11], "2-3,6-7,10-11"),
            ("7-7", &[7], "7"),
            ("\n", &[], ""),
        ];
        for (text, cpus, printed) in cases {
            let list: CpuList = text.parse().unwrap();
            assert_eq!((&list[..], list.to_string().as_str()), (cpus, printed));
        }
    }

    #[test]
    fn invalid_list_is_rejected_with_the_reason() {
        let error = |text: &str| text.parse::<CpuList>().unwrap_err();
        assert_eq!(error("0,5-2"), CpuListError::Reversed { first: 5, last: 2 });
        assert_eq!(error("0-3,2-5"), CpuListError::Duplicate(2));
        assert_eq!(error("0-4000000000"), CpuListError::OutOfRange(4_000_000_000));
        for text in ["first", "-1", "1-", "1-2-3", "1 2", "0x3", "3:1/2", "0-7:2", "0-7:1/0", "0-7:0/2", "0-7:3/2"] {
            assert_eq!(error(text), CpuListError::Malformed(text.to_owned()));
        }
    }
}
