package fleetline.worker;

import java.io.PrintWriter;
import java.io.StringWriter;
import java.util.logging.Level;
import java.util.logging.LogRecord;
import java.util.logging.Logger;
import java.util.logging.SimpleFormatter;

/** Sends the log lines of one invocation to the node, which filters them by the levels in host.json. */
final class InvocationLogger extends Logger {
  /** The node truncates longer lines anyway. */
  private static final int MAX_CHARS = 64 * 1024;
  private static final SimpleFormatter FORMATTER = new SimpleFormatter();

  private final Link link;
  private final String invocationId;

  InvocationLogger(Link link, String function, String invocationId) {
    super("Function." + function, null);
    this.link = link;
    this.invocationId = invocationId;
    setLevel(Level.ALL);
  }

  @Override
  public void log(LogRecord record) {
    super.log(record);
    var line = Rpc.RpcLog.newBuilder()
        .setInvocationId(invocationId)
        .setCategory(getName())
        .setLevel(level(record.getLevel().intValue()))
        .setMessage(truncate(String.valueOf(FORMATTER.formatMessage(record))));
    if (record.getThrown() != null) {
      line.setException(describe(record.getThrown()));
    }
    link.send(Rpc.StreamingMessage.newBuilder().setRpcLog(line));
  }

  static Rpc.RpcException describe(Throwable error) {
    StringWriter stack = new StringWriter();
    error.printStackTrace(new PrintWriter(stack));
    return Rpc.RpcException.newBuilder()
        .setType(error.getClass().getName())
        .setMessage(truncate(error.toString()))
        .setStackTrace(truncate(stack.toString()))
        .build();
  }

  private static String truncate(String text) {
    return text.substring(0, Math.min(text.length(), MAX_CHARS));
  }

  private static Rpc.RpcLog.Level level(int level) {
    if (level >= Level.SEVERE.intValue()) {
      return Rpc.RpcLog.Level.Error;
    }
    if (level >= Level.WARNING.intValue()) {
      return Rpc.RpcLog.Level.Warning;
    }
    if (level >= Level.CONFIG.intValue()) {
      return Rpc.RpcLog.Level.Information;
    }
    return level >= Level.FINE.intValue() ? Rpc.RpcLog.Level.Debug : Rpc.RpcLog.Level.Trace;
  }
}
