//! The users of a container: a sandbox's range of ids, and the user that an image names.

use std::io;

use holdfast_executor::supervisor::setup::IdMap;
use holdfast_proto::limits::FIRST_SANDBOX_UID;

/// Start of the sandbox id ranges, above every id that `useradd`, systemd and Docker allocate.
const FIRST_RANGE: u32 = 1 << 31;

/// Derives a sandbox's id map from its tenant's uid. Container root maps to that uid, so it owns the tenant's files on
/// volumes.
pub(crate) fn ids_of(uid: u32) -> IdMap {
    let offset = uid
        .checked_sub(FIRST_SANDBOX_UID)
        .and_then(|number| number.checked_mul(IdMap::COUNT));
    let base = offset.and_then(|offset| offset.checked_add(FIRST_RANGE));
    IdMap {
        root: uid,
        // The range must exclude `u32::MAX`, which means "no id".
        base: base.filter(|base| base.checked_add(IdMap::COUNT).is_some()),
    }
}

/// The host's uid for the files of a container's user.
pub(crate) fn owner(ids: Option<IdMap>, uid: u32) -> Option<u32> {
    match ids {
        Some(ids) if uid != ids.root => ids.on_host(uid),
        _ => Some(uid),
    }
}

/// The user that a workload runs as, in the container's own ids.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct User {
    pub(crate) uid: u32,
    pub(crate) gid: u32,
    pub(crate) groups: Vec<u32>,
    /// The user's name and home directory, if the image has an account for it.
    pub(crate) account: Option<(String, String)>,
}

fn records(file: &str) -> impl Iterator<Item = Vec<&str>> {
    let lines = file.lines().filter(|line| !line.contains('\0'));
    lines
        .map(|line| line.split(':').collect::<Vec<_>>())
        .filter(|fields| fields.len() > 2)
}

impl User {
    /// Reads an image's `USER`, which is `user[:group]` by name or number, as Docker does.
    pub(crate) fn find(named: &str, passwd: &str, group: &str) -> io::Result<Self> {
        let (user, named_group) = named.split_once(':').unwrap_or((named, ""));
        let user = if user.is_empty() { "0" } else { user };
        let unknown = |name: &str, file: &str| {
            io::Error::other(format!("the image's USER names {name:.64}, which is not in its {file}"))
        };
        let id = |name: &str, record: &Option<Vec<&str>>, file: &str| {
            let number = record
                .as_ref()
                .map_or(if name == "root" { "0" } else { name }, |fields| fields[2]);
            number.parse::<u32>().map_err(|_| unknown(name, file))
        };
        let account = records(passwd).find(|fields| fields.len() > 5 && (fields[0] == user || fields[2] == user));
        let mut found = Self {
            uid: id(user, &account, "/etc/passwd")?,
            gid: account.as_ref().and_then(|fields| fields[3].parse().ok()).unwrap_or(0),
            groups: Vec::new(),
            account: account.map(|fields| (fields[0].to_owned(), fields[5].to_owned())),
        };
        if !named_group.is_empty() {
            let record = records(group).find(|fields| fields[0] == named_group);
            found.gid = id(named_group, &record, "/etc/group")?;
        } else if let Some((name, _)) = &found.account {
            let has = |fields: &Vec<&str>| {
                fields
                    .get(3)
                    .is_some_and(|members| members.split(',').any(|member| member == name))
            };
            found.groups = records(group)
                .filter(has)
                .filter_map(|fields| fields[2].parse().ok())
                .collect();
        }
        Ok(found)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn tenants_ranges_are_disjoint_and_end_before_the_last_id() {
        let [first, second, last, beyond] = [0, 1, 32_766, 32_767].map(|number| ids_of(FIRST_SANDBOX_UID + number));
        assert_eq!(
            [0, 1, 65_535].map(|id| first.on_host(id).unwrap()),
            [1_900_000_000, 2_147_483_649, 2_147_549_183]
        );
        assert_eq!((first.on_host(65_536), second.on_host(1)), (None, Some(2_147_549_185)));
        assert_eq!(
            (last.on_host(65_535), beyond.on_host(1)),
            (Some(u32::MAX - 65_536), None)
        );
    }

    #[test]
    fn a_user_is_found_as_docker_finds_it() {
        let passwd = "root:x:0:0::/root:/bin/sh\nbroken\napp:x:1000:100::/home/app:/bin/sh\n";
        let group = "users:x:100:\nsudo:x:27:other,app\nvideo:x:44:apple\n";
        let find = |named| User::find(named, passwd, group).map(|user| (user.uid, user.gid, user.groups));
        for (named, expected) in [
            ("", (0, 0, vec![])),
            ("app", (1_000, 100, vec![27])),
            ("1000", (1_000, 100, vec![27])),
            ("app:video", (1_000, 44, vec![])),
            ("65532", (65_532, 0, vec![])),
            ("7:8", (7, 8, vec![])),
        ] {
            assert_eq!(find(named).unwrap(), expected, "{named}");
        }
        assert!(
            ["nobody", "app:wheel", "-1"]
                .into_iter()
                .all(|named| find(named).is_err())
        );
        assert_eq!(User::find("root:root", "", "").unwrap(), User::default());
    }
}
