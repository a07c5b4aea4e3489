//! Tests of the decisions about epochs.

use super::*;

const CLUSTER: u64 = 7;

/// Returns an aligned timestamp, in seconds after a day in 2027.
fn at(seconds: u64) -> Timestamp {
    Timestamp::from_u64(((1_800_000_000 + seconds) * 1_000) << 18)
}

fn parse(
    epoch: &Epoch,
    commit_ts: Timestamp,
    seal: Option<Timestamp>,
    cluster: u64,
) -> Result<Epoch> {
    Epoch::parse(&Versioned { value: epoch.encode_to_vec().into(), commit_ts }, seal, cluster)
}

fn opened(before: &Epoch, base: i64, seconds: u64) -> Result<Epoch> {
    let record = before.successor(base, at(seconds), at(seconds));
    parse(&record, at(seconds + 1), Some(at(seconds)), CLUSTER)
}

#[test]
fn only_the_original_record_and_seal_are_served() -> Result<()> {
    let record = Epoch::new(CLUSTER).successor(1, at(1), at(1));
    let original = parse(&record, at(2), Some(at(1)), CLUSTER)?;
    assert_eq!(
        original.service()?,
        Revisions { base: 1, origin: at(2), spacing: Spacing::Default }
    );
    for (commit_ts, seal, cluster) in [
        (at(9), Some(at(9)), CLUSTER),
        (at(2), None, CLUSTER),
        (at(2), Some(at(1)), CLUSTER + 1),
        (Timestamp::from_u64(at(9).as_u64() + 1), Some(at(1)), CLUSTER),
    ] {
        let restored = parse(&record, commit_ts, seal, cluster)?;
        assert!(restored.service().is_err_and(|it| it.to_string().contains("quorate etcd reset")));
        assert_eq!(restored.numbering(), None);
    }
    assert!(parse(&Epoch { format: 99, ..record }, at(2), Some(at(1)), CLUSTER).is_err());
    Ok(())
}

/// Returns an open epoch as release 0.1.4 founded it.
fn of_layout_1() -> Result<Epoch> {
    let record = Epoch { format: 1, ..Epoch::new(CLUSTER).successor(1, at(0), at(0)) };
    parse(&record, at(1), Some(at(0)), CLUSTER)
}

#[test]
fn an_upgrade_keeps_the_revisions_and_is_steady_some_time_after_its_commit() -> Result<()> {
    let old = of_layout_1()?;
    assert!(old.has_layout_1());
    let record = old.clone().upgraded(at(10));
    // Gateways of 0.1.8 read this time from the record.
    assert_eq!(record.steady_from(), Some(at(13)));
    for (commit_ts, steady_from) in [(at(10), at(13)), (at(60), at(63))] {
        let upgraded = parse(&record, commit_ts, Some(at(0)), CLUSTER)?;
        assert!(!upgraded.has_layout_1());
        assert_eq!(upgraded.steady_from(), Some(steady_from));
        assert_eq!(upgraded.service()?, old.service()?);
        assert_eq!(Epoch::numbering_from(&record.encode_to_vec(), commit_ts), old.numbering());
    }
    Ok(())
}

#[test]
fn a_new_epoch_needs_no_upgrade_whatever_came_before_it() -> Result<()> {
    let old = of_layout_1()?;
    for before in [
        Epoch::new(CLUSTER),
        old.clone().broken("gap"),
        old.clone().upgraded(at(5)).broken("gap"),
        parse(&old, at(9), Some(at(9)), CLUSTER + 1)?,
    ] {
        let record = before.successor(before.unseen_revision(at(10)), at(10), at(10));
        assert_eq!((record.format, record.steady_from()), (DEFAULT_FORMAT, None));
    }
    Ok(())
}

#[test]
fn a_late_gateway_breaks_neither_a_newer_epoch_nor_an_import() -> Result<()> {
    let first = opened(&Epoch::new(CLUSTER), 1, 0)?;
    let second = opened(&first, 1 << 45, 10)?;
    assert_eq!(second.clone().after_break(&first, "gap"), second);
    let importing = Epoch { closure: Some(Closure::Importing("a:1".into())), ..first.clone() };
    assert_eq!(importing.clone().after_break(&first, "gap"), importing);
    for stored in [first, second.clone()] {
        let broken = stored.after_break(&second, "gap");
        assert!(broken.service().is_err());
        assert!(broken.unseen_revision(at(20)) > second.service()?.revision(at(20)) + 1);
    }
    Ok(())
}

#[test]
fn a_backup_from_before_other_resets_still_gives_unseen_revisions() -> Result<()> {
    let backup = opened(&Epoch::new(CLUSTER), 1, 0)?;
    let mut latest = backup.clone();
    for seconds in [10, 20, 30] {
        latest = opened(&latest, latest.unseen_revision(at(seconds)), seconds)?;
    }
    assert!(backup.unseen_revision(at(41)) > latest.service()?.revision(at(40)) + 1);
    Ok(())
}

#[test]
fn a_cluster_whose_clock_is_behind_gives_unseen_revisions() -> Result<()> {
    let backup = opened(&Epoch::new(CLUSTER), 1 << 45, 50_000)?;
    let restored = parse(&backup, at(0), Some(at(0)), CLUSTER + 1)?;
    assert!(restored.unseen_revision(at(1)) > backup.service()?.revision(at(60_000)) + 1);
    Ok(())
}

#[test]
fn a_restore_continues_above_the_revisions_of_its_target_and_its_backup() -> Result<()> {
    let (low, high) =
        (opened(&Epoch::new(CLUSTER), 1, 0)?, opened(&Epoch::new(CLUSTER), 1 << 45, 0)?);
    for (target, saved) in [(&low, &high), (&high, &low)] {
        for overwrites in [false, true] {
            let merged = target.clone().restored(Some(saved), overwrites);
            assert!(merged.service().is_err());
            assert_eq!(merged.numbering(), target.numbering().filter(|_| overwrites));
            assert!(merged.unseen_revision(at(9)) > high.service()?.revision(at(9)) + 1);
        }
    }
    Ok(())
}

#[test]
fn restored_keys_without_revisions_get_none_from_their_new_timestamps() -> Result<()> {
    let target = opened(&Epoch::new(CLUSTER), 1, 0)?;
    let mut merged = target.clone().restored(None, true);
    merged.end_numbering(at(5));
    merged.end_numbering(at(7));
    assert_eq!([at(4), at(6)].map(|it| merged.numbering_of(it)), [target.numbering(), None]);
    Ok(())
}

#[test]
fn only_an_empty_target_inherits_an_unfinished_import() -> Result<()> {
    let target = opened(&Epoch::new(CLUSTER), 1, 0)?;
    let saved = Epoch { closure: Some(Closure::Importing("a:1".into())), ..target.clone() };
    let inherits =
        |overwrites| target.clone().restored(Some(&saved), overwrites).closure == saved.closure;
    assert_eq!([false, true].map(inherits), [true, false]);
    Ok(())
}

#[test]
fn fine_revisions_outlast_resets_restores_and_a_lost_record() -> Result<()> {
    let plain = opened(&Epoch::new(CLUSTER), 1, 0)?;
    let fine = opened(&Epoch::new(CLUSTER).wanting(Spacing::Fine), 1 << 50, 0)?;
    assert_eq!(plain.service()?.spacing, Spacing::Default);
    assert_eq!(fine.format, FINE_FORMAT);
    let seen = fine.service()?.revision(at(1_000));
    for closed in [
        fine.clone().broken("gap"),
        plain.clone().restored(Some(&fine), false),
        plain.clone().restored(Some(&fine), true),
        fine.clone().restored(Some(&plain), true),
        Epoch::new(CLUSTER).broken(DELETED).after_break(&fine, DELETED),
        parse(&fine, at(9), Some(at(9)), CLUSTER + 1)?,
    ] {
        let base = closed.unseen_revision(at(1_000));
        assert!(base > seen + 1);
        let next = closed.successor(base, at(1_000), at(1_000));
        assert_eq!(next.spacing(), Spacing::Fine);
    }
    // The target's own keys still have the revisions of their own epoch.
    assert_eq!(plain.clone().restored(Some(&fine), true).numbering(), plain.numbering());
    Ok(())
}

#[test]
fn fine_revisions_continue_above_the_default_ones() -> Result<()> {
    let plain = opened(&Epoch::new(CLUSTER), 1 << 46, 0)?;
    let closed = plain.clone().wanting(Spacing::Fine).broken(REFINING);
    assert_eq!(closed.numbering(), plain.numbering());
    assert!(closed.unseen_revision(at(5)) > plain.service()?.revision(at(5)) + 1);
    Ok(())
}
