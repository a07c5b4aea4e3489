//! Tests of checking and raising the file descriptor limit.

use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};

use super::{check_limit, raise};

#[test]
fn a_low_limit_is_rejected_with_a_connection_count_that_fits() {
    assert_eq!(check_limit(1 << 20, 1, 4_096, 1_024), Ok(()));
    let message = check_limit(4_096, 1, 4_096, 1_024).unwrap_err();
    let fits = message.rsplit(' ').next().unwrap().parse::<u64>().unwrap();
    assert!(fits > 0, "{message}");
    assert_eq!(check_limit(4_096, 1, fits, 1_024), Ok(()));
    assert!(check_limit(4_096, 1, fits + 1, 1_024).is_err());
    let message = check_limit(700, 1, 4_096, 1_024).unwrap_err();
    assert!(message.ends_with("LimitNOFILE of systemd)"), "unexpected advice: {message}");
}

#[test]
fn the_soft_limit_is_raised_to_the_hard_one() {
    let maximum = getrlimit(Resource::Nofile).maximum;
    let hard = maximum.unwrap_or(u64::MAX);
    setrlimit(Resource::Nofile, Rlimit { current: Some(hard - 1), maximum }).unwrap();
    assert_eq!(raise(), hard);
    assert_eq!(getrlimit(Resource::Nofile), Rlimit { current: maximum, maximum });
}
