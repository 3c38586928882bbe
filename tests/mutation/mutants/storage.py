"""The mutants of raftctl/storage/."""

from mutation.mutant import Mutant

MUTANTS = (
    # --- P3: persist before replying
    Mutant(
        "no_sync",
        "storage/wal.py",
        "            files.sync(descriptor)\n            is_linked",
        "            is_linked",
        ("simulation disks",),
    ),
    # --- P1, P3: the commit index after a restart
    Mutant(
        "new_segment_loses_commit_index",
        "storage/wal.py",
        "self._committed = write.committed or self._committed",
        "self._committed = write.committed",
        ("unit storage/lifecycle",),
    ),
    # --- P3.7: the format level
    Mutant(
        "older_release_opens_newer_data",
        "storage/datadir.py",
        "    if level <= FORMAT_LEVEL:\n",
        "    if True:\n",
        ("unit cluster/store/format_upgrade",),
    ),
    Mutant(
        "startup_resets_format_level",
        "storage/datadir.py",
        "incarnation=before.incarnation + 1)",
        "incarnation=before.incarnation + 1, level=1)",
        ("unit cluster/store/format_upgrade",),
    ),
    # --- P3: segments and snapshots
    Mutant(
        "segment_header_not_synced",
        "storage/wal.py",
        "        self._write(header, 0)\n",
        "        write_all(self._files, self.path, self._descriptor, header, 0)\n",
        ("unit storage/lifecycle",),
    ),
    Mutant(
        "directory_not_synced_after_creating_a_segment",
        "storage/wal.py",
        "                files.sync(descriptor)\n                files.sync_directory(self._log_path)\n",
        "                files.sync(descriptor)\n",
        ("unit storage/lifecycle",),
    ),
    Mutant(
        "directory_not_synced_between_removals",
        "storage/wal.py",
        "                self._files.unlink(path)\n",
        "                self._files.unlink(path)\n"
        "                self._max_indexes.pop(0)\n"
        "                continue\n",
        ("unit storage/lifecycle",),
    ),
    Mutant(
        "checksum_chain_skips_segment_header",
        "storage/wal_records.py",
        "    return Segment(instance, number, Position(term, index), previous, seed), crc",
        "    return Segment(instance, number, Position(term, index), previous, seed), 0",
        ("unit storage/wal_records",),
    ),
    Mutant(
        "record_chain_not_checked",
        "storage/wal_recovery.py",
        "            if head is None or head.previous != self.previous:",
        "            if head is None:",
        ("unit storage/wal",),
    ),
    Mutant(
        "segment_chain_not_checked",
        "storage/wal_recovery.py",
        "        elif (segment.before, segment.previous) != (self.last, self.previous):",
        "        elif segment.before.index != self.last.index:",
        ("unit storage/wal_segments",),
    ),
    Mutant(
        "first_record_omits_hard_state",
        "storage/wal.py",
        "write._replace(hard_state=write.hard_state or self._hard_state,",
        "write._replace(hard_state=write.hard_state or HardState(),",
        ("unit storage/wal_segments",),
    ),
    Mutant(
        "dropped_before_a_later_segment_has_a_record",
        "storage/wal.py",
        " and self._max_indexes[0] <= self._drop_upto and self._end > SECTOR:",
        " and self._max_indexes[0] <= self._drop_upto:",
        ("unit storage/wal_segments",),
    ),
    Mutant(
        "segment_dropped_by_its_first_index",
        "storage/wal.py",
        "            self._max_indexes[-1] = self._last.index\n",
        "            self._max_indexes[-1] = self._max_indexes[-1] or write.entries[0].index\n",
        ("unit storage/wal_segments",),
    ),
    Mutant(
        "torn_tail_accepted_in_any_segment",
        "storage/wal_recovery.py",
        "        if not is_last:\n            raise _damaged",
        "        if False:\n            raise _damaged",
        ("unit storage/wal_segments",),
    ),
    Mutant(
        "truncated_file_treated_as_torn",
        "storage/wal_recovery.py",
        "            if offset + head.size > len(data):\n",
        "            if offset + head.size > len(data):\n"
        "                self._discard_tail(path, data, len(data), is_last)\n"
        "                return\n"
        "            if False:\n",
        ("unit storage/wal",),
    ),
    Mutant(
        "bad_checksum_treated_as_torn",
        "storage/wal_recovery.py",
        "                if not head.is_torn(body, offset):",
        "                if False:",
        ("unit storage/wal",),
    ),
    Mutant(
        "base_record_ignored",
        "storage/wal_recovery.py",
        "        if write.base is not None:",
        "        if False:",
        ("unit storage/lifecycle",),
    ),
    Mutant(
        "base_record_keeps_the_entries",
        "storage/wal_recovery.py",
        "        self.base = self.last = base\n        self.entries.clear()\n",
        "        self.base = self.last = base\n",
        ("unit storage/wal_segments",),
    ),
    Mutant(
        "base_before_its_snapshot",
        "storage/wal.py",
        "        has_space = self._install(write.chunk) if write.chunk else True\n",
        "        if write.base:\n"
        "            self._put(Write(0, None, (), base=write.base))\n"
        "        has_space = self._install(write.chunk) if write.chunk else True\n",
        ("unit storage/lifecycle",),
    ),
    Mutant(
        "replay_keeps_overwritten_entries",
        "storage/wal_recovery.py",
        "        del self.entries[entry.index - self.base.index - 1:]\n",
        "",
        ("unit storage/wal",),
    ),
    Mutant(
        "snapshot_named_before_its_sync",
        "storage/snapshots.py",
        "        self._put(_U32.pack(self._crc))\n        self._sync()\n",
        "        self._put(_U32.pack(self._crc))\n",
        ("unit storage/lifecycle",),
    ),
    Mutant(
        "snapshot_name_not_synced",
        "storage/snapshots.py",
        "                files.rename(draft.path, path)\n                files.sync_directory(self.path)\n",
        "                files.rename(draft.path, path)\n",
        ("unit storage/lifecycle",),
    ),
    Mutant(
        "older_snapshot_removed_before_the_third_is_durable",
        "storage/snapshots.py",
        '            with guarded(path, "renaming the snapshot"):\n',
        "            if len(self.marks) == SNAPSHOTS_KEPT:\n"
        "                files.unlink(os.path.join(self.path, name_of(self.marks[-1])))\n"
        '            with guarded(path, "renaming the snapshot"):\n',
        ("unit storage/snapshots",),
    ),
    Mutant(
        "snapshot_checksum_not_checked",
        "storage/snapshots.py",
        "        if read_range(files, descriptor, size - _U32.size, _U32.size) != _U32.pack(crc):",
        "        if False:",
        ("unit storage/snapshots",),
    ),
    Mutant(
        "recovery_trusts_page_cache",
        "storage/wal_recovery.py",
        "            files.forget_cached(descriptor)\n",
        "",
        ("unit storage/wal_segments",),
    ),
    Mutant(
        "recovery_does_not_rewrite_last_record",
        "storage/wal.py",
        "        self._write(last + bytes(cut_bytes), tail)\n",
        "        if cut_bytes:\n            self._write(bytes(cut_bytes), self._end)\n",
        ("unit storage/lifecycle",),
    ),
    Mutant(
        "empty_segment_hides_term",
        "storage/wal_recovery.py",
        "            if replay.tail: ",
        "            if True: ",
        ("unit storage/crashes",),
    ),
    Mutant(
        "damaged_join_file_bootstraps_cluster",
        "storage/side_files.py",
        '"" if in_cluster else \'remove it, and set "join" to a member in the configuration\'',
        '""',
        ("unit storage/side_files",),
    ),
    Mutant(
        "write_to_unlinked_segment_succeeds",
        "storage/wal.py",
        "        if not is_linked:",
        "        if False:",
        ("unit storage/datadir_watch",),
    ),
    Mutant(
        "full_disk_never_retried",
        "storage/datadir_watch.py",
        "        self._wal.maintain() ",
        "        pass ",
        ("unit storage/datadir_watch",),
    ),
    Mutant(
        "deleted_segment_ignored",
        "storage/datadir_watch.py",
        "            if lost:\n",
        "            if False:\n",
        ("unit storage/datadir_watch",),
    ),
    Mutant(
        "deleted_snapshot_not_retaken",
        "storage/datadir_watch.py",
        "            self._take_snapshot()\n",
        "",
        ("unit storage/datadir_watch",),
    ),
    Mutant(
        "instance_of_another_process_overwritten",
        "storage/datadir.py",
        "            if self._is_being_removed or is_lock_replaced or ",
        "            if self._is_being_removed or ",
        ("unit storage/datadir_watch",),
    ),
    Mutant(
        "no_file_check_at_shutdown",
        "storage/wal.py",
        "            self._check()\n            self._wal.close()\n",
        "            self._wal.close()\n",
        ("unit storage/wal_writer",),
    ),
    Mutant(
        "full_disk_at_startup_is_fatal",
        "storage/disk_io.py",
        "        if retry_if_full and number in NO_SPACE:",
        "        if False:",
        ("unit storage/datadir",),
    ),
    Mutant(
        "quarantined_snapshot_never_reinstated",
        "storage/snapshots.py",
        "                self._reinstate(name)\n",
        "                pass\n",
        ("unit storage/snapshot_faults",),
    ),
    Mutant(
        "deleted_draft_is_fatal",
        "storage/snapshots.py",
        "                if not file_exists(files, draft.path, draft.descriptor):",
        "                if False:",
        ("unit storage/snapshot_faults",),
    ),
    Mutant(
        "deleted_snapshot_stays_open",
        "storage/snapshots.py",
        "            for mark in gone:  ",
        "            for mark in ():  ",
        ("unit storage/snapshot_faults",),
    ),
    Mutant(
        "bad_snapshot_sector_is_fatal",
        "storage/snapshots.py",
        "        if error.errno == errno.EIO:",
        "        if False:",
        ("unit storage/snapshots",),
    ),
    Mutant(
        "port_change_orphans_data",
        "storage/datadir_origin.py",
        "        if origin and origin.config == config and",
        "        if False and",
        ("unit storage/datadir_origin",),
    ),
    Mutant(
        "service_start_orphans_data",
        "storage/datadir_origin.py",
        "if has_data(path) and path not in wanted]",
        "if False]",
        ("unit cli/install/svcinstall", "unit cli/start"),
    ),
    Mutant(
        "join_file_removal_not_synced",
        "storage/side_files.py",
        "        files.sync_directory(data_dir)\n",
        "",
        ("unit storage/side_files",),
    ),
    Mutant(
        "torn_tail_not_overwritten",
        "storage/wal.py",
        "        self._write(last + bytes(cut_bytes), tail)\n",
        "        self._write(last, tail)\n",
        ("unit storage/lifecycle", "unit storage/crashes"),
    ),
    Mutant(
        "append_allowed_after_failure",
        "storage/wal.py",
        '        require(not self._failed, "append to a failed log", write.number)\n',
        "",
        ("unit storage/wal",),
    ),
    # --- P3: hung disks (pitfall 5.5)
    Mutant(
        "next_segment_not_preallocated",
        "storage/wal.py",
        "        if self._next is None and may_grow:",
        "        if False:",
        ("unit storage/wal_segments",),
    ),
    Mutant(
        "out_of_inodes_is_fatal",
        "storage/disk_io.py",
        "        descriptor = files.open(path, os.O_RDWR | os.O_CREAT | flags)\n",
        '        with guarded(path, "making"):\n'
        "            descriptor = files.open(path, os.O_RDWR | os.O_CREAT | flags)\n",
        ("unit storage/wal_segments",),
    ),
    # --- P8: invalid messages from peers
    Mutant(
        "implausible_term_accepted",
        "storage/wal_recovery.py",
        "        if write.hard_state and is_term_exhausted(write.hard_state.term):",
        "        if False:",
        ("unit storage/wal",),
    ),
    # --- P5.1: two queues
    Mutant(
        "uninstall_ignores_another_users_journal",
        "storage/datadir.py",
        "open_regular if of_any_user else _open_trusted",
        "_open_trusted",
        ("unit cli/install/svcinstall",),
    ),
    # --- P6.2: only a verified stop closes a record
    Mutant(
        "copy_keeps_the_journal_of_its_original",
        "storage/datadir.py",
        "        _remove_journal(files, path)\n",
        "        pass\n",
        ("unit storage/datadir",),
    ),
    # --- P4, P6: after-stop, and a hung node or supervisor
    Mutant(
        "after_stop_without_the_lock",
        "storage/datadir.py",
        "        _take_lock(files, path, lock, deadline_s)\n"
        "        found = _read_identity(files, path)\n"
        "        if found is None:\n"
        '            raise FileNotFoundError(errno.ENOENT, "no instance", path)\n',
        "        found = _read_identity(files, path)\n"
        "        if found is None:\n"
        '            raise FileNotFoundError(errno.ENOENT, "no instance", path)\n',
        ("unit cli/after_stop",),
    ),
    Mutant(
        "boot_id_not_checked",
        "storage/datadir.py",
        "        if found.boot_id != now.boot_id:",
        "        if False:",
        ("unit cli/after_stop",),
    ),
    Mutant(
        "lock_file_not_checked",
        "storage/datadir.py",
        "        elif not _has_same_lock(found, now):",
        "        elif False:",
        ("unit cli/after_stop",),
    ),
    # --- fast paths
    Mutant(
        "data_directory_hides_the_socket",
        "storage/datadir.py",
        "0o711 if directory == path",
        "0o700 if directory == path",
        ("unit storage/datadir", "unit server/main"),
    ),
    # --- P9: the history
    Mutant(
        "torn_entry_not_closed",
        "storage/history_file.py",
        '        torn = size > 0 and os.pread(descriptor, 1, size - 1) != b"\\n"',
        "        torn = False",
        ("unit storage/history_file",),
    ),
    Mutant(
        "unbounded_history_file",
        "storage/history_file.py",
        "        if size > LIMIT_BYTES:",
        "        if False:",
        ("unit storage/history_file",),
    ),
    Mutant(
        "oldest_entries_are_kept",
        "storage/history_file.py",
        'data[data.find(b"\\n", len(data) - limit) + 1:]',
        'data[:data.find(b"\\n", limit) + 1]',
        ("unit storage/history_file",),
    ),
    Mutant(
        "program_events_evict_leader_changes",
        "storage/history_file.py",
        " and entry.event not in PROGRAM_EVENTS)",
        ")",
        ("unit storage/history_file",),
    ),
    # --- P7.6: a new cluster with old data
    Mutant(
        "replacement_committed_too_early",
        "storage/replacement.py",
        'path, name) for name in (f"{NEXT}.new", NEXT, FORMER))',
        'path, name) for name in (NEXT, f"{NEXT}.new", FORMER))',
        ("unit storage/replacement",),
    ),
    Mutant(
        "startup_skips_pending_replacement",
        "storage/datadir.py",
        "    finish_replacement(files, path)\n    found",
        "    found",
        ("unit storage/replacement",),
    ),
    Mutant(
        "stale_join_file_discards_replacement",
        "storage/replacement.py",
        '        for name in ("join", *files.names(staged)):\n',
        "        for name in files.names(staged):\n",
        ("unit storage/replacement",),
    ),
)
