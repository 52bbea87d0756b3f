-- Runs one command. The caller holds the writers' lock. The rules and limits are those of raftstate's nodes.

-- Refuses a command for a limit that shows only while it runs. That undoes the whole call. The client sends it again,
-- with the refusal in place of this command. A savepoint for each command would make all writes slower.
create or replace function raftstate.refuse(serial int8, refusal text) returns void language plpgsql as $$
begin
    raise sqlstate 'RS003' using message = refusal, detail = serial;
end $$;

-- Waits for a sweep. Call it before you change `meta` or old rows of `log`; otherwise the two could deadlock.
create or replace function raftstate.lock_history() returns void language sql as $$
    select pg_advisory_xact_lock('raftstate.log'::regclass::int, 1)
$$;

-- Returns whether a range holds a wrapped encryption key. Those begin with `wrapped_keys.PREFIX`.
create or replace function raftstate.has_wrapped_key(first_key bytea, range_end bytea) returns bool
language plpgsql stable as $$
begin
    if first_key >= decode('076b65797301', 'hex') or range_end <= decode('076b65797300', 'hex') then
        return false;
    end if;
    return exists (
        select from raftstate.keys
        where key >= greatest(first_key, decode('076b65797300', 'hex')) and key < least(range_end, decode('076b65797301', 'hex'))
    );
end $$;

create or replace function raftstate.holds(result text, got anyelement, wanted anyelement) returns bool
language sql immutable as $$
    select case result when '=' then got = wanted when '!=' then got <> wanted when '>' then got > wanted
        else got < wanted end
$$;

-- Returns whether a compare holds for a key; all fields of `pair` are null if it does not exist.
create or replace function raftstate.holds_for(compare raftstate.compare, pair raftstate.keys) returns bool
language plpgsql as $$
declare
    stored bytea;
    number int8;
begin
    if compare.target = 'value' then
        select value into stored from raftstate.log where id = pair.id;
        return found and raftstate.holds(compare.result, stored, compare.value);
    end if;
    number := coalesce(case compare.target when 'mod_revision' then pair.id >> 24 when 'version' then pair.version
        when 'create_revision' then pair.created else pair.lease end, 0);
    -- With the highest bit flipped, signed numbers compare like unsigned ones.
    return raftstate.holds(compare.result, number # (1::int8 << 63), compare.number # (1::int8 << 63));
end $$;

-- Returns whether all compares hold. A range without keys counts as one key that does not exist.
create or replace function raftstate.all_hold(serial int8, compares raftstate.compare[]) returns bool
language plpgsql as $$
declare
    compare raftstate.compare;
    pair raftstate.keys;
    key_count int := 0;
begin
    foreach compare in array compares loop
        if compare.range_end is null then
            select * into pair from raftstate.keys where key = compare.key;
        else
            pair := null;
            for pair in select * from raftstate.keys where key >= compare.key and key < compare.range_end loop
                key_count := key_count + raftstate.key_weight(pair.key);
                if key_count > 100000 then
                    perform raftstate.refuse(serial, 'too many to read');
                end if;
                exit when not raftstate.holds_for(compare, pair);
            end loop;
        end if;
        if not raftstate.holds_for(compare, pair) then
            return false;
        end if;
    end loop;
    return true;
end $$;

-- Returns why a command's puts are refused, whichever branch runs; null: they are not.
create or replace function raftstate.check_needs(command raftstate.command) returns text language plpgsql as $$
declare
    needed bytea;
begin
    foreach needed in array coalesce(command.needs, '{}') loop
        if not exists (select from raftstate.keys where key = needed) then
            return 'needed key missing';
        end if;
    end loop;
    if command.is_clear then
        if exists (select from raftstate.keys where key = decode('076b65797300', 'hex') || 'required'::bytea) then
            return 'encrypted';
        end if;
    end if;
    return null;
end $$;

-- Returns why a branch can't run. Leases are checked first, as in etcd.
create or replace function raftstate.check_branch(
    branch raftstate.operation[], last int8, out refusal text, out subject int8, out compacted int8
) language plpgsql as $$
declare
    op raftstate.operation;
begin
    foreach op in array branch loop
        if op.lease is not null then
            if exists (select from raftstate.leases where id = op.lease) = (op.kind = 'lease_grant') then
                refusal := case op.kind when 'lease_grant' then 'lease exists' else 'no lease' end;
                subject := op.lease;
                return;
            end if;
        elsif op.kind = 'raise_revision' then
            refusal := case when last <> 1 then 'in use' when op.revision > 1::int8 << 38 then 'revision too high' end;
            subject := op.revision;
        elsif op.revision is not null and refusal is null then
            select meta.compacted into compacted from raftstate.meta;
            if op.revision not between compacted + (op.kind = 'compact')::int and last then
                refusal := case op.kind when 'compact' then 'no compaction' else 'no revision' end;
                subject := op.revision;
            end if;
        elsif op.kind = 'delete' and op.range_end is not null and refusal is null then
            refusal := case when raftstate.has_wrapped_key(op.key, op.range_end) then 'wrapped keys' end;
        end if;
    end loop;
end $$;

-- Puts keys, as the changes with these ids, which ascend.
--
-- `width_bucket` is a binary search. The subquery keeps it from copying the array for each row.
create or replace function raftstate.put_all(ids int8[], puts raftstate.operation[]) returns void language plpgsql as $$
begin
    with put as (
        insert into raftstate.keys as present
        select ids[place], 0, ids[place] >> 24, 1, coalesce(puts[place].lease, 0), puts[place].key
        from (select generate_subscripts(ids, 1) as place) places
        on conflict (key) do update
        set id = excluded.id, prev = present.id, version = present.version + 1, lease = excluded.lease
        returning *
    )
    insert into raftstate.log
    select id, prev, created, version, lease, clock_timestamp(), key, puts[width_bucket(id, (select ids))].value from put;
end $$;

-- Counts a put for its lease; call it `key_weight` times. Only near the limit does it count the lease's keys.
create or replace function raftstate.check_lease_size(serial int8, lease_id int8) returns void language plpgsql as $$
declare
    key_count int8;
begin
    update raftstate.leases set attached = attached + 1 where id = lease_id returning attached into key_count;
    if key_count > 100000 then
        select sum(raftstate.key_weight(key)) into key_count from raftstate.keys where lease = lease_id and lease <> 0;
        if key_count > 100000 then
            perform raftstate.refuse(serial, 'lease is full');
        end if;
        update raftstate.leases set attached = key_count where id = lease_id;
    end if;
end $$;

-- Deletes keys in their order, as the changes from `first_id` on. Returns the ids of their last puts.
create or replace function raftstate.delete_keys(doomed bytea[], first_id int8) returns int8[] language plpgsql as $$
declare
    ids int8[];
begin
    if cardinality(doomed) = 1 then  -- the usual case needs no sort
        with gone as (delete from raftstate.keys where key = doomed[1] returning id, key)
        insert into raftstate.log select first_id, id, 0, 0, 0, clock_timestamp(), key, '' from gone
        returning array[prev] into ids;
    else
        with gone as (delete from raftstate.keys where key = any(doomed) returning id, key), logged as (
            insert into raftstate.log
            select first_id - 1 + row_number() over (order by key), id, 0, 0, 0, clock_timestamp(), key, '' from gone
            returning id, prev
        )
        select array_agg(prev order by id) into ids from logged;
    end if;
    return coalesce(ids, '{}');
end $$;

create or replace function raftstate.delete_range(serial int8, op raftstate.operation, first_id int8) returns int8[]
language plpgsql as $$
declare
    doomed bytea[] := array[op.key];
    weight int8;
    weight_before int8 := first_id & 16777215;  -- of the command's earlier changes
begin
    if op.range_end is not null then
        select coalesce(array_agg(key) filter (where so_far <= 100000), '{}'), coalesce(max(so_far), 0) into doomed, weight
        from (
            select key, sum(raftstate.key_weight(key)) over (order by key rows unbounded preceding) as so_far
            from raftstate.keys where key >= op.key and key < op.range_end order by key limit 100001
        ) weighed;
        if weight > cardinality(doomed) then  -- only long keys pay for this query
            select coalesce(sum(raftstate.key_weight(key)), 0) into weight_before from raftstate.log
            where id >= first_id - (first_id & 16777215);
        end if;
        if weight + weight_before > 100000 + 1024 or weight > 100000 then
            perform raftstate.refuse(serial, 'too many to delete');
        end if;
    end if;
    return raftstate.delete_keys(doomed, first_id);
end $$;

-- Ends a lease, and deletes its keys at a revision. Returns their number.
--
-- If that exceeded statement_timeout, every write would fail for ever. So it deletes only as many keys as take about a
-- tenth of that time. The lease is then due since 1970, and has no time to live. Until later calls have deleted the
-- rest, no command runs and no read is answered.
create or replace function raftstate.end_lease(lease_id int8, revision int8) returns int8 language plpgsql as $$
declare
    keys_max int8 := nullif(10000 * extract(epoch from current_setting('statement_timeout')::interval), 0);
    doomed bytea[] := array(select key from raftstate.keys where lease = lease_id and lease <> 0 limit keys_max + 1);
    was_ending bool;
begin
    if keys_max is not null then
        keys_max := keys_max / (select max(raftstate.key_weight(key)) from unnest(doomed) key);
    end if;
    if cardinality(doomed) > keys_max then
        update raftstate.leases set ttl_ms = 0, due = 'epoch' where id = lease_id;
        doomed := doomed[1:keys_max];
    else
        delete from raftstate.leases where id = lease_id returning ttl_ms = 0 into was_ending;
        delete from raftstate.cuts where lease = lease_id;
    end if;
    perform raftstate.delete_keys(doomed, revision << 24);
    if was_ending then
        insert into raftstate.unconfirmed values (revision);  -- reads must not show the state before this part
    end if;
    return cardinality(doomed);
end $$;

-- Removes the values from the history of a deleted key, and adds a revision that changes nothing.
create or replace function raftstate.erase(doomed bytea, revision int8, keeps_other_history bool) returns void
language plpgsql as $$
begin
    perform raftstate.lock_history();
    update raftstate.log set value = null where key = doomed and version > 0 and value is not null;
    insert into raftstate.log values (revision << 24, 0, 0, 0, 0, clock_timestamp(), '', '');
    update raftstate.meta set erased = revision, compacted = case when keeps_other_history then compacted else revision end;
end $$;

-- Runs an operation that can't be part of a transaction. `revision`: the store's, before and after.
create or replace function raftstate.run_alone(op raftstate.operation, inout revision int8, out result raftstate.result)
language plpgsql as $$
begin
    result.place := 0;
    case op.kind
    when 'lease_grant' then
        insert into raftstate.leases
        values (coalesce(op.lease, raftstate.random_id()), op.ttl_ms, clock_timestamp() + op.ttl_ms * interval '1 ms')
        returning id, ttl_ms into result.lease, result.count;
    when 'lease_renew' then
        update raftstate.leases set due = clock_timestamp() + ttl_ms * interval '1 ms' where id = op.lease
        returning id, ttl_ms into result.lease, result.count;
    when 'lease_revoke' then
        result.count := raftstate.end_lease(op.lease, revision + 1);
        revision := revision + least(result.count, 1);
        if raftstate.is_lease_ending() then
            result.count := result.count + (select count(*) from raftstate.keys where lease = op.lease and lease <> 0);
        end if;
    when 'erase' then
        result.count := cardinality(raftstate.delete_keys(array[op.key], (revision + 1) << 24));
        revision := revision + result.count + 1;
        perform raftstate.erase(op.key, revision, op.keep_other_history);
    when 'compact' then
        perform raftstate.lock_history();
        update raftstate.meta set compacted = greatest(compacted, op.revision);
    when 'raise_revision' then
        perform raftstate.lock_history();
        revision := op.revision;
        insert into raftstate.log values (revision << 24, 0, 0, 0, 0, clock_timestamp(), '', '');
        update raftstate.meta set compacted = op.revision, swept = op.revision;  -- `swept` ends open watches, too
    end case;
end $$;

-- Runs the operations of a checked branch. `revision`: the store's, before and after.
--
-- No other write of a branch touches the key of a put. So puts share one statement, unless a range must see them.
create or replace function raftstate.run_branch(
    serial int8, branch raftstate.operation[], inout revision int8, out results raftstate.result[]
) language plpgsql as $$
declare
    op raftstate.operation;
    result raftstate.result;
    place int := 0;
    next_id int8 := (revision + 1) << 24;
    ids int8[];
    put_ids int8[];
    puts raftstate.operation[];
    lease_ids int8[] := '{}';
    lease_id int8;
begin
    foreach op in array branch loop
        if op.kind = 'put' then
            put_ids := array_append(put_ids, next_id);
            puts := array_append(puts, op);
            next_id := next_id + 1;
            if op.lease is not null then
                lease_ids := lease_ids || array_fill(op.lease, array[raftstate.key_weight(op.key)]);
            end if;
            if op.prev_kv then
                ids := array(select id from raftstate.keys where key = op.key);
                results := array_append(results, row(place, 0, false, ids, null, null)::raftstate.result);
            end if;
        elsif op.kind = 'delete' then
            ids := raftstate.delete_range(serial, op, next_id);
            next_id := next_id + cardinality(ids);
            results := array_append(results,
                row(place, cardinality(ids), false, case when op.prev_kv then ids end, null, null)::raftstate.result);
        elsif op.kind = 'range' then
            if puts is not null then
                perform raftstate.put_all(put_ids, puts);
                put_ids := null;
                puts := null;
            end if;
            result := raftstate.select_range(op, coalesce(op.revision, revision + 1), revision + 1, 9 << 20);
            if result.refusal is not null or result.more and cardinality(result.ids) < op.row_limit then
                perform raftstate.refuse(serial, coalesce(result.refusal, 'too many pairs'));
            end if;
            result.place := place;
            results := array_append(results, result);
        else
            select alone.revision, array[alone.result] into revision, results from raftstate.run_alone(op, revision) alone;
            return;
        end if;
        place := place + 1;
    end loop;
    if puts is not null then
        perform raftstate.put_all(put_ids, puts);
    end if;
    foreach lease_id in array lease_ids loop
        perform raftstate.check_lease_size(serial, lease_id);
    end loop;
    revision := revision + least(next_id & 16777215, 1);
end $$;

-- Runs a command on the store at revision `last`, unless it is refused.
create or replace function raftstate.run_command(command raftstate.command, last int8) returns raftstate.answer
language plpgsql as $$
declare
    refusal text := coalesce(command.refusal, raftstate.check_needs(command));
    succeeded bool := true;
    branch raftstate.operation[] := command.success;
    outcome record;
begin
    if refusal is not null then
        return row(command.serial, last, refusal, null, null, null, null)::raftstate.answer;
    end if;
    if command.compares is not null then
        succeeded := raftstate.all_hold(command.serial, command.compares);
        if not succeeded then
            branch := command.failure;
        end if;
    end if;
    outcome := raftstate.check_branch(branch, last);
    if outcome.refusal is not null then
        return row(command.serial, last, outcome.refusal, outcome.subject, outcome.compacted, null, null)::raftstate.answer;
    end if;
    outcome := raftstate.run_branch(command.serial, branch, last);
    return row(command.serial, outcome.revision, null, null, null, succeeded, outcome.results)::raftstate.answer;
end $$;

-- Erases those of some wrapped keys that were deleted at the newest revision. Returns the newest revision afterwards.
create or replace function raftstate.erase_deleted(wrapped_keys bytea[], last int8) returns int8 language plpgsql as $$
declare
    each bytea;
begin
    foreach each in array array(
        select key from raftstate.log where id >= last << 24 and version = 0 and key || '' = any(wrapped_keys) order by id
    ) loop
        last := last + 1;
        perform raftstate.erase(each, last, true);
    end loop;
    return last;
end $$;

-- Returns the pairs of an answer. Refuses its command if there are too many.
create or replace function raftstate.pairs_of(answer raftstate.answer) returns bytea language plpgsql as $$
declare
    result raftstate.result;
    ids int8[] := '{}';
begin
    foreach result in array answer.results loop
        ids := ids || result.ids;
    end loop;
    if cardinality(ids) = 0 then
        return '';
    elsif cardinality(ids) > 10000 or cardinality(ids) > 1 and raftstate.fitting(ids, 9 << 20) <> ids then
        perform raftstate.refuse(answer.serial, 'too many pairs');
    end if;
    return raftstate.pack(ids);
end $$;
