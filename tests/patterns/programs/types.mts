// `make style` compiles this file and does not run it. It checks that the package's declarations carry the types of an application.
import { Call, Lock, Queue, cached, connect, withLock } from "quorate";

const db = await connect("127.0.0.1:7001");
const queue = new Queue<{ to: string }, number>(db, "mail");
await using worker = queue.worker((job) => job.data.to.length, { onCompleted: (job, result) => result.toFixed() + job.data.to });
await using lock = await Lock.acquire(db, "report");
const page = cached(db, async (id: number) => ({ id }), { key: (id) => id.toFixed(), ttl: 1000 });

export const numbers: number[] = [await queue.result("a"), lock.token, (await page(7)).id, await withLock(db, "a", () => 1), worker.queue.length];
await queue.addSaga("a", [{ data: { to: "ann" }, undo: new Call("DEL", "a") }]);
// @ts-expect-error The data of a job has the type of its queue.
await queue.add({ to: 7 });
// @ts-expect-error So has its result.
queue.worker(() => "text");
// @ts-expect-error A cached function keeps its parameters.
await page.invalidate("7");
