-- `together(connection=...)`: commands that run during the commit of an application's own transaction.
--
-- The application only inserts a row into `pending`, so it holds no lock of the store while it goes on working. A
-- deferred trigger runs the commands. From then until the end of its commit, other writers wait.

-- Returns what a client must know before it adds a command to this transaction. Places have no gaps, so the last one
-- gives the number of commands. Counting them would make each call slower than the one before.
create or replace function raftstate.joined() returns text language plpgsql
set enable_seqscan = off set enable_sort = off set jit = off as $$
begin
    return json_build_object(
        'store', (select store from raftstate.meta),
        'isolation', current_setting('transaction_isolation'),
        'transaction', pg_current_xact_id()::text,
        'pending', coalesce((
            select place + 1 from raftstate.pending where transaction_id = pg_current_xact_id() order by place desc limit 1
        ), 0),
        'takes_options', true
    );
end $$;

-- Answers one read within an application's transaction. It can't confirm anything there. So it also shows what other
-- applications have committed, and what a restart has left, just as PostgreSQL shows their own rows.
--
-- The block always rolls back. That releases its locks on tables, and an error leaves the transaction usable. It
-- waits only briefly for a lock, and the client asks again. So a cancelled call can simply wait for its end.
create or replace function raftstate.joined_read(message text) returns text language plpgsql stable
set lock_timeout = '250ms'
set enable_seqscan = off set enable_bitmapscan = off set jit = off set plan_cache_mode = force_generic_plan as $$
declare
    request raftstate.read_request := jsonb_populate_record(null::raftstate.read_request, message::jsonb);
    op raftstate.operation := request.reads[1];
    head raftstate.head;
    shown int8;
    result raftstate.result;
    state json;
    reply text;
begin
    if message::jsonb -> 'with_state' = 'true' then
        state := raftstate.joined();
    end if;
    head := raftstate.head(request.seen);
    shown := case when head.revision = 0 then head.last else greatest(head.revision, least(head.needed, head.last)) end;
    if op.revision not between head.compacted and shown then
        result.refusal := 'no revision';
    else
        result := raftstate.select_range(op, coalesce(op.revision, shown), head.last, 3 << 20);
    end if;
    reply := json_build_object(
        'state', state, 'head', head, 'shown', shown, 'result', result, 'pairs', encode(raftstate.pack(result.ids), 'hex')
    );
    raise sqlstate 'RS004';
exception when sqlstate 'RS001' or lock_not_available or deadlock_detected or query_canceled then
    return json_build_object('state', state, 'sqlstate', sqlstate);
when sqlstate 'RS004' then
    return reply;
end $$;

-- Returns whether it got the lock for an insert. A block around the insert itself would cost a transaction id.
create or replace function raftstate.lock_pending() returns bool language plpgsql set lock_timeout = '250ms' as $$
begin
    lock table raftstate.pending in row exclusive mode;
    return true;
exception when lock_not_available or deadlock_detected or query_canceled then
    return false;
end $$;

-- Adds a command, and returns true. Returns null if another one has taken its `place`: it has not seen that one.
-- Returns false if the table is locked. A message without `timeout_ms` waits instead.
--
-- It also returns null if the triggers would not fire. The client's own check can't see what happens while it waits for
-- the lock, because that check uses the snapshot from before.
create or replace function raftstate.add_pending(message text) returns bool language plpgsql
set enable_seqscan = off set enable_sort = off set jit = off as $$
declare
    given jsonb := message::jsonb;
begin
    -- From version 18 on, PostgreSQL itself runs a deferred trigger as the role that queued it, and forbids a switch.
    if current_setting('server_version_num')::int < 180000 then
        given := given || jsonb_build_object('role', current_setting('role'));
    end if;
    if given ? 'timeout_ms' and not raftstate.lock_pending() then
        return false;
    end if;
    insert into raftstate.pending (place, request) select (given ->> 'place')::int, given
    where (given ->> 'place')::int = coalesce((
        select place + 1 from raftstate.pending where transaction_id = pg_current_xact_id() order by place desc limit 1
    ), 0) and 2 = (
        select count(*) from pg_trigger
        where tgrelid = 'raftstate.pending'::regclass and tgname in ('run_pending', 'run_pending_last')
            and (tgenabled = 'A' or tgenabled = 'O' and current_setting('session_replication_role') <> 'replica')
    );
    return nullif(found, false);
end $$;

-- Compiles and plans what a commit runs, once for each backend. Otherwise that would happen while other writers wait,
-- and many applications connect anew for each request. It changes nothing, and the rollback releases its locks.
create or replace function raftstate.warm_up(request raftstate.write_request) returns void language plpgsql as $$
declare
    is_warm text := 'raftstate_warm.store_' || 'raftstate.log'::regclass::oid;
    command raftstate.command;
begin
    if current_setting(is_warm, true) = 'on' then
        return;
    end if;
    command := request.commands[1];
    begin
        perform raftstate.head(request.seen), raftstate.all_hold(0, coalesce(command.compares, '{}')),
            raftstate.check_branch(command.success, 0), raftstate.put_all('{}', '{}'),
            raftstate.delete_keys(array[''::bytea], 0), raftstate.wake_watches(0, 0);
        command.compares := null;
        command.success := '{}';
        perform raftstate.run_command(command, 0);
        insert into raftstate.unconfirmed select 0 where false;
        raise sqlstate 'RS004';
    exception when sqlstate 'RS004' then
        perform set_config(is_warm, 'on', false);
    end;
end $$;

-- Moves the work behind the transaction's other deferred triggers. Those check foreign keys, for which they may wait.
--
-- Both triggers act as the role that added the first command, even if the transaction has assumed another one since.
-- Each switches back, because the application's own triggers run between and after them.
create or replace function raftstate.run_pending_last() returns trigger language plpgsql as $$
declare
    caller text := current_setting('role');
    adder text := nullif(new.request ->> 'role', caller);
begin
    perform set_config('role', adder, true) where adder is not null;
    update raftstate.pending set is_due = true where transaction_id = new.transaction_id and place = new.place;
    perform set_config('role', caller, true) where adder is not null;
    return null;
end $$;

create or replace function raftstate.run_pending() returns trigger language plpgsql as $$
declare
    caller text := current_setting('role');
    adder text := nullif(new.request ->> 'role', caller);
begin
    -- statement_timeout does not apply to a commit. This limit lasts until its end, because NOTIFY takes a lock, too. It
    -- can't end the wait for a standby.
    if current_setting('lock_timeout') = '0' and new.request ? 'timeout_ms' then
        perform set_config('lock_timeout', new.request ->> 'timeout_ms', true);
    end if;
    perform set_config('role', adder, true) where adder is not null;
    perform raftstate.run_commands();
    perform set_config('role', caller, true) where adder is not null;
    return null;
end $$;

-- Runs all pending commands of this transaction, or makes it fail. Each command has seen the writes of those before
-- it. So all compares are checked first, against the store without any of these writes.
--
-- The further commands of a request are options. They run before its first one, and their compares only skip them.
create or replace function raftstate.run_commands() returns void language plpgsql
set enable_seqscan = off set enable_bitmapscan = off set jit = off set plan_cache_mode = force_generic_plan as $$
declare
    requests raftstate.write_request[] := array(
        select jsonb_populate_record(null::raftstate.write_request, request)
        from raftstate.pending where transaction_id = pg_current_xact_id() order by place
    );
    each raftstate.write_request;
    command raftstate.command;
    answer raftstate.answer;
    head raftstate.head;
    first_revision int8;
begin
    delete from raftstate.pending where transaction_id = pg_current_xact_id();
    perform raftstate.commit_synchronously();
    perform raftstate.warm_up(requests[1]);
    foreach each in array requests loop
        head := raftstate.lock_store(each.seen);
        answer.revision := head.last;
        first_revision := coalesce(first_revision, head.last);
        if head.lease_due_ms < 0 then
            while raftstate.is_lease_ending() loop
                answer.revision := raftstate.end_due_leases(answer.revision);
            end loop;
        end if;
        if not raftstate.all_hold(0, coalesce(each.commands[1].compares, '{}')) then
            raise 'something that together() has read from raftstate has changed; run the transaction again'
            using errcode = 'serialization_failure';
        end if;
    end loop;
    foreach each in array requests loop
        command := each.commands[1];
        command.compares := null;
        foreach command in array array_append(each.commands[2:], command) loop
            answer := raftstate.run_command(command, answer.revision);
            if answer.refusal is not null then
                raise object_not_in_prerequisite_state
                using message = 'raftstate has refused the writes of together(): ' || answer.refusal;
            end if;
        end loop;
    end loop;
    insert into raftstate.unconfirmed values (answer.revision);
    perform raftstate.wake_watches(first_revision, answer.revision);
end $$;
