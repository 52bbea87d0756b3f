-- Writes: one order for all clients, each command exactly once, and nothing shown before it is safe.

-- Begins an epoch. Leases start again, because nobody could renew them while the server was away. Those of over a day
-- only get a minute to be renewed. Otherwise they would never end on a server that restarts more often than their TTL.
create or replace function raftstate.begin_epoch(last int8) returns void language plpgsql as $$
begin
    if exists (select from pg_subscription_rel where srrelid = 'raftstate.log'::regclass) then
        -- A change here would collide with the publisher's, and stop the replication of the whole database.
        if exists (
            select from pg_subscription_rel join pg_subscription s on s.oid = srsubid
            where srrelid = 'raftstate.log'::regclass and subenabled
        ) then
            raise 'this is a logical replica; to switch to it, disable or drop its subscription'
            using errcode = 'read_only_sql_transaction';
        end if;
    end if;
    perform raftstate.lock_history();
    -- On a former replica, the publisher may have continued an epoch that was ended here.
    insert into raftstate.past_epochs select epoch, begin_epoch.last from raftstate.meta
    on conflict (epoch) do update set last = excluded.last;
    update raftstate.meta set epoch = raftstate.random_id(), signature = raftstate.server_signature();
    update raftstate.leases set due = clock_timestamp() + ttl_ms * interval '1 ms' where ttl_ms between 1 and 86400000;
    update raftstate.leases set due = greatest(due, clock_timestamp() + interval '1 min') where ttl_ms > 86400000;
    delete from raftstate.confirmed;
    delete from raftstate.unconfirmed;
    insert into raftstate.confirmed values (0);
end $$;

-- Takes the writers' lock until the end of the transaction. Returns the state of the store.
create or replace function raftstate.lock_store(seen raftstate.seen) returns raftstate.head language plpgsql as $$
declare
    head raftstate.head;
begin
    perform pg_advisory_xact_lock('raftstate.log'::regclass::int, 0);
    head := raftstate.head(seen);
    if head.is_restarted then
        perform raftstate.begin_epoch(head.last);
        head := raftstate.head(seen);
    end if;
    return head;
end $$;

-- Returns when a loop that begins now should stop, so that its call fits into statement_timeout; null: never.
create or replace function raftstate.work_deadline() returns timestamptz language sql as $$
    select clock_timestamp() + nullif(current_setting('statement_timeout'), '0')::interval / 10
$$;

-- After the clock was set back, cuts leases to their time to live. They were renewed before now, so none ends early.
-- Each call cuts a batch, and `head` asks for the next call.
create or replace function raftstate.cut_leases() returns void language plpgsql as $$
declare
    moment timestamptz := clock_timestamp();
    ahead raftstate.leases;
    deadline timestamptz := raftstate.work_deadline();
begin
    for ahead in select * from raftstate.leases_ahead(moment) limit 1000 loop
        update raftstate.leases set due = moment + ttl_ms * interval '1 ms' where id = ahead.id;
        insert into raftstate.cuts values (ahead.id, ahead.due, moment + ahead.ttl_ms * interval '1 ms');
        exit when clock_timestamp() > deadline;
    end loop;
end $$;

-- Gives a lease the time that it had before its cut, if the clock has reached its last renewal again. Returns whether
-- it did. Otherwise a clock that is behind for just a moment would end all leases when it is set right.
create or replace function raftstate.undo_cut(lease_id int8) returns bool language plpgsql as $$
begin
    update raftstate.leases set due = old_due from raftstate.cuts
    where id = lease_id and lease = lease_id and due = new_due and old_due - ttl_ms * interval '1 ms' <= clock_timestamp();
    return found;
end $$;

-- Ends leases that are due. There is no daemon, so every writer does this. Returns the newest revision afterwards.
create or replace function raftstate.end_due_leases(last int8) returns int8 language plpgsql as $$
declare
    lease_id int8;
    deleted int8;
    total int8 := 0;
    deadline timestamptz := raftstate.work_deadline();
begin
    perform raftstate.cut_leases();
    for lease_id in select id from raftstate.leases where due <= (select clock_timestamp()) order by due limit 200 loop
        continue when raftstate.undo_cut(lease_id);
        deleted := raftstate.end_lease(lease_id, last + 1);
        last := last + least(deleted, 1);
        total := total + deleted;
        exit when total >= 5000 or clock_timestamp() > deadline or raftstate.is_lease_ending();
    end loop;
    return last;
end $$;

create or replace function raftstate.select_leases(query raftstate.lease_query) returns raftstate.lease_status[]
language plpgsql stable as $$
begin
    return array(
        select row(
            id, ttl_ms, greatest(0, 1000 * extract(epoch from due - clock_timestamp())),
            (select count(*) from raftstate.keys where lease = chosen.id and lease <> 0),
            case when query.with_keys then array(
                select encode(key, 'hex') from (
                    select key, sum(length(key)) over (order by key) as bytes
                    from raftstate.keys where lease = chosen.id and lease <> 0
                ) sizes where bytes <= 3 << 20 order by key
            ) end
        )::raftstate.lease_status
        from (
            select * from raftstate.leases where id = query.id and ttl_ms > 0
            union all
            (select * from raftstate.leases where ttl_ms > 0 and id # (1::int8 << 63) > query.above # (1::int8 << 63)
                order by id # (1::int8 << 63) limit query.row_limit)
        ) chosen
        order by id # (1::int8 << 63)
    );
end $$;

-- Runs the commands of a session that have not run yet, and stores their answers. `last`: the newest revision, before
-- and after. Raises RS002 if the session has ended.
--
-- Clients send a command again at once if its answer is 'reply is full'. That also postpones commands while a lease is
-- ending, and those that would not fit into statement_timeout.
create or replace function raftstate.run_once(
    request raftstate.write_request, inout last int8, out answers raftstate.answer[], out pairs bytea
) language plpgsql as $$
declare
    session raftstate.sessions;
    command raftstate.command;
    answer raftstate.answer;
    kept raftstate.answer[] := '{}';
    deadline timestamptz := raftstate.work_deadline();
    is_postponing bool := raftstate.is_lease_ending();
begin
    select * into session from raftstate.sessions where id = request.session;
    if not found then
        raise 'the session has ended' using errcode = 'RS002';
    end if;
    session.floor := greatest(session.floor, request.floor);
    if cardinality(session.given_up || request.given_up) > 0 then
        session.given_up := array(
            select distinct serial from unnest(session.given_up || request.given_up) serial where serial >= session.floor
        );
    end if;
    if session.top >= session.floor then
        kept := array(select stored from unnest(session.answers) stored where stored.serial >= session.floor);
    end if;
    pairs := '';
    foreach command in array request.commands loop
        answer := null;
        if command.serial <= session.top then
            select * into answer from unnest(kept) stored where stored.serial = command.serial;
        end if;
        if length(pairs) > 1 << 20 or is_postponing and answer.serial is null then
            answer := row(command.serial, last, 'reply is full', null, null, null, null);
        elsif answer.serial is null and (command.serial < session.floor or command.serial = any(session.given_up)) then
            answer := row(command.serial, last, case when command.serial < session.floor then 'stale' else 'given up' end,
                null, null, null, null);
        elsif answer.serial is null then
            answer := raftstate.run_command(command, last);
            kept := array_append(kept, answer);
            session.top := greatest(session.top, command.serial);
            if deadline is not null then
                is_postponing := clock_timestamp() > deadline
                    or command.success[1].kind = 'lease_revoke' and raftstate.is_lease_ending();
            end if;
        end if;
        if answer.results is not null then
            pairs := pairs || raftstate.pairs_of(answer);
        end if;
        if answer.revision > last then
            last := case when command.wrapped_keys is null then answer.revision
                else raftstate.erase_deleted(command.wrapped_keys, answer.revision) end;
        end if;
        answers := array_append(answers, answer);
    end loop;
    update raftstate.sessions
    set floor = session.floor, top = session.top, used_at = now(), given_up = session.given_up, answers = kept
    where id = session.id;
end $$;

-- Does all of a request that needs the writers' lock. `before`: the state as it found it.
create or replace function raftstate.apply(
    request raftstate.write_request, out before raftstate.head, out last int8, out reply json, out pairs bytea
) language plpgsql set lock_timeout = '2s'
set enable_seqscan = off set enable_bitmapscan = off set jit = off set plan_cache_mode = force_generic_plan as $$
declare
    after raftstate.head;
    done record;
    answers raftstate.answer[];
    leases raftstate.lease_status[];
begin
    before := raftstate.lock_store(request.seen);
    last := case when before.lease_due_ms > 0 then before.last else raftstate.end_due_leases(before.last) end;
    pairs := '';
    if request.commands is not null then
        done := raftstate.run_once(request, last);
        last := done.last;
        answers := done.answers;
        pairs := done.pairs;
    elsif not request.leases is null then
        leases := raftstate.select_leases(request.leases);
    end if;
    after := before;
    after.revision := last;
    after.last := last;
    reply := to_json(row(after, answers, leases)::raftstate.write_reply);
end $$;

-- Makes the current transaction wait for the disk and the synchronous standbys, even if the role's settings say not to.
create or replace function raftstate.commit_synchronously() returns text language sql as $$
    select case when current_setting('synchronous_commit') in ('off', 'local')
        then set_config('synchronous_commit', 'on', true) end
$$;

-- Gives the current transaction something to commit. It runs as the owner, because the usual grants don't allow `setval`.
create or replace function raftstate.write_wal() returns int8 language plpgsql
security definer set search_path = pg_catalog, pg_temp set lock_timeout = '2s' as $$
begin
    return setval('raftstate.flush', 1);
end $$;

-- Wakes the watches of the changes after `known`, up to `last`. The notification has the beginnings of their keys, so
-- that other watches need not look. An empty one wakes all.
--
-- Anybody's stuck listener can fill the server's queue, and then a notification fails its commit. So none is sent once
-- the queue is half full. Watches also look every second.
create or replace function raftstate.wake_watches(known int8, last int8) returns void language plpgsql
set enable_seqscan = off set enable_bitmapscan = off set jit = off set plan_cache_mode = force_generic_plan as $$
begin
    perform pg_notify(
        (select channel from raftstate.meta),
        case when count(*) <= 60 then string_agg(encode(substr(key, 1, 60), 'hex'), ' ') end
    )
    from (select key from raftstate.log where id >= (known + 1) << 24 and id < (last + 1) << 24 order by id limit 61) changed
    having count(*) > 0 and pg_notification_queue_usage() < 0.5;
end $$;

-- Notifications fill the socket of a paused client. Its backend then blocks with a snapshot, which stops vacuum in the
-- whole database. None of the server's timeouts interrupts that. The client connects again when it wakes.
create or replace function raftstate.end_paused_listeners() returns void language plpgsql as $$
declare
    assumed text := current_setting('role');
    each text;
begin
    -- A backend belongs to the role that has logged in, so an assumed role may not even see it.
    foreach each in array array_remove(array['none'], assumed) || assumed loop
        perform set_config('role', each, true);
        begin
            perform pg_terminate_backend(pid) from pg_stat_activity
            where datname = current_database() and query = 'select * from raftstate.changes($1)' and state = 'idle'
                and wait_event = 'ClientWrite' and state_change not between now() - interval '5 s' and now() + interval '5 s';
        exception when insufficient_privilege then
            null;  -- the listener's own tcp_user_timeout remains
        end;
    end loop;
end $$;

-- Compacts by age, and deletes about `rows_max` changes that are compacted; each 16 kB of a value count as one more.
-- It does not hold up other writers.
--
-- One revision may have 100,000 deletions, so a sweep can stop within it. Only the revisions before `swept` - 1 are
-- certainly finished, and each sweep begins there.
create or replace function raftstate.sweep(rows_max int8) returns void language plpgsql set lock_timeout = '50ms'
set enable_seqscan = off set enable_bitmapscan = off set jit = off set plan_cache_mode = force_generic_plan as $$
declare
    state raftstate.meta;
    newest int8;
    wanted int8;
    first_id int8;
    stop_id int8;
    upto int8;
begin
    if not pg_try_advisory_xact_lock('raftstate.log'::regclass::int, 1) then
        return;
    end if;
    select * into state from raftstate.meta for update;
    select max(revision) into newest from raftstate.confirmed;
    state.compacted := greatest(
        state.compacted, raftstate.revision_at(now() - state.retention, state.compacted + 1, newest)
    );
    -- Running watches pull their events, so they get 10 s to read what a compaction has just ended.
    wanted := greatest(
        state.swept, raftstate.revision_at(now() - interval '10 s', state.swept + 1, least(state.compacted, newest))
    );
    first_id := (state.swept - 1) << 24;
    select id into stop_id from (
        select id, sum(1 + coalesce((select length(value) >> 14 from raftstate.log where id = change.prev), 0))
            over (order by id rows between unbounded preceding and 1 preceding) as work_before
        from raftstate.log change where id >= first_id and id < (wanted + 1) << 24 order by id
    ) changes where work_before >= rows_max limit 1;
    upto := least(wanted, (stop_id >> 24) + 1);
    -- The rows of revision `upto` stay, and so do the puts that were current then.
    delete from raftstate.log where id = any(array(
        select unnest(array[prev, case when version = 0 and id >> 24 < upto then id end])
        from raftstate.log where id >= first_id and id < coalesce(stop_id, (wanted + 1) << 24)
    ));
    delete from raftstate.confirmed where revision < newest;
    delete from raftstate.unconfirmed where revision <= newest;
    if stop_id is null or stop_id >> 24 = wanted then
        state.swept_at := now();
        delete from raftstate.sessions where id = any(array(
            select id from raftstate.sessions where used_at < now() - interval '10 min' limit 1000 for update skip locked
        ));
        -- After the clock was set back, a session's ten minutes count from now.
        update raftstate.sessions set used_at = now() where id = any(array(
            select id from raftstate.sessions where used_at > now() + interval '10 min' limit 1000 for update skip locked
        ));
        perform raftstate.end_paused_listeners();
    end if;
    update raftstate.meta set compacted = state.compacted, swept = upto, swept_at = state.swept_at;
exception when lock_not_available then
    null;  -- as while an operator changes `meta`. The caller's write is done, and the next one sweeps.
end $$;

-- Runs a request in one round trip. It is a procedure, so that it has committed before the server sends the reply: a
-- client that stops reading holds no lock. Without commands, it ends leases and confirms what others have written.
create or replace procedure raftstate.write(message jsonb, inout reply json default null, inout pairs bytea default null)
language plpgsql as $$
declare
    request raftstate.write_request := jsonb_populate_record(null::raftstate.write_request, message);
    done record;
    ignored text;
begin
    if current_setting('transaction_isolation') <> 'read committed' then
        commit;
        set transaction isolation level read committed;
    end if;
    -- 1. Apply, and release the lock without waiting for the disk. Writers see this commit; readers leave it out.
    done := raftstate.apply(request);
    ignored := set_config('synchronous_commit', 'off', true);
    commit and chain;

    -- 2. Wait for the disk and the standbys, together with other writers. This commit comes later in the WAL.
    ignored := raftstate.commit_synchronously();
    ignored := raftstate.write_wal();
    ignored := set_config('client_min_messages', 'warning', true);  -- only a warning tells of a cancelled wait
    commit and chain;
    -- A timeout ends the wait for a standby with a mere warning.
    if current_setting('statement_timeout') <> '0' then
        if clock_timestamp() - statement_timestamp() > 0.9 * current_setting('statement_timeout')::interval then
            raise 'the commit was not confirmed within statement_timeout' using errcode = 'query_canceled';
        end if;
    end if;

    -- 3. Show it. NOTIFY holds a lock of the whole server during its commit, so this one must not wait for the disk.
    if done.last > (done.before).revision then
        ignored := set_config('synchronous_commit', 'off', true);
        ignored := set_config('lock_timeout', '2s', true);
        insert into raftstate.confirmed values (done.last);
        perform raftstate.wake_watches(least((done.before).last, done.last - 1), done.last);
        commit and chain;
    end if;
    if (done.before).is_sweep_due then
        ignored := set_config('synchronous_commit', 'off', true);
        perform raftstate.sweep(2000 + 20 * coalesce(cardinality(request.commands), 0) + (pg_column_size(message) >> 14));
        commit;
    end if;
    reply := done.reply;
    pairs := done.pairs;
end $$;

-- Opens or closes a session. This waits for no disk: the session's first write does.
create or replace function raftstate.session(message jsonb, out reply json, out pairs bytea) language plpgsql
set lock_timeout = '750ms' set enable_seqscan = off set jit = off as $$
declare
    head raftstate.head := raftstate.head(jsonb_populate_record(null::raftstate.seen, message -> 'seen'));
begin
    perform set_config('synchronous_commit', 'off', true);
    if message ? 'open' then
        insert into raftstate.sessions (id) values ((message ->> 'open')::int8) on conflict do nothing;
    else
        delete from raftstate.sessions where id = (message ->> 'close')::int8;
    end if;
    pairs := '';
    reply := json_build_object('head', head);
end $$;
